"""Warns when a release cannot run the pending calls, at its start instead of when they are due.

One rule decides: a pending call does not fit if this release would reject it, ignore a part of it, or run it under another
key. The check decodes real calls, so it reports nothing unless such a call is pending.

The name of a call does not tell its function, and an index would cost every send a write. So each start records its
signatures (`FunctionRecord`), and calls are read only while a function is a *suspect*:

    event                                                  suspects
    -----------------------------------------------------  --------------------------------------------
    a start whose signatures cover the recorded ones       no new ones, so nothing is read
    a function is gone, or accepts less                    that function
    there is no record, or calls were imported             all functions
    the oldest instance has this release, and has looked   only the functions with calls that do not fit

The last row waits for the old instances, which send calls until they stop. A search ends once it has an example for each
suspect. It is repeated when an example is gone.

Not noticed: a change in code that a validator calls. A call does not say for
which key template it was sent, so only the start that changes a template reports that.
"""

import asyncio
import contextlib
import logging
from collections.abc import Collection, Mapping
from typing import Final, Protocol

from synod.base import BadVersion, NodeExists, SynodError, printable, shortened
from synod.formats.state import (
    ANY_FUNCTION,
    CallFields,
    FunctionRecord,
    Layout,
    Misfit,
    Signature,
    StoredCall,
    shown_call,
)
from synod.framework.http.serving import supervisor
from synod.framework.shards import Ownership
from synod.framework.state.admin import StateAdmin, all_calls
from synod.framework.state.commit import CallTable, read_functions

_log = logging.getLogger("synod.state")

START_S: Final = 10.0
"""Maximum time for which the check delays a start. It then continues in the background."""

RECHECK_S: Final = 5.0

_MISFITS_MAX: Final = 50
_OR: Final = " or "


class Receiver(Protocol):
    """What the check needs from a keyed function."""

    def signature(self) -> Signature:
        """Return what the function accepts."""
        ...

    def mismatch(self, call: CallFields) -> str | None:
        """Return why a stored call would not run as it was sent, or None."""
        ...


class ReleaseCheck:
    """The check of one instance.

    Args:
        ownership: of the instance, which joins the service before `run`.
        calls: of the service.
        functions: of this release, by name.
        old_shapes: of the keys at the previous start.
    """

    def __init__(
        self, ownership: Ownership, calls: CallTable, functions: Mapping[str, Receiver], old_shapes: Collection[str]
    ) -> None:
        self._ownership = ownership
        self._cell = ownership.directory.cell
        self._service = ownership.directory.service
        self._calls = calls
        self._functions = functions
        self._old_shapes = old_shapes
        self._signatures = {name: function.signature() for name, function in functions.items()}
        self._old_keys: dict[str, str] = {}  # of the functions whose key this start has changed
        self._reported: set[str] = set()
        self._has_recorded = self._has_searched = self._has_searched_as_oldest = False
        self._has_result = asyncio.Event()

    async def first_result(self) -> None:
        """Wait for the first result of `run`, but not for long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                await self._has_result.wait()

    async def run(self) -> None:
        """Check for as long as the result can change."""
        try:
            while True:
                try:
                    if not await self._check():
                        return
                except BadVersion, NodeExists:  # another instance has written the record
                    continue
                except SynodError as error:
                    if not self._has_result.is_set():
                        _log.warning("%s: cannot check the pending calls yet: %s", self._service, error)
                self._has_result.set()
                await asyncio.sleep(RECHECK_S)
        finally:
            self._has_result.set()

    async def _check(self) -> bool:
        """Bring the record up to date. Return whether that may be needed again."""
        await self._cell.sync()
        record, version = await read_functions(self._cell, self._service)
        if not self._has_recorded:
            if version is None and not self._functions and not await self._calls.names(limit=1):
                return False
            if (own := await self._with_this_release(record)) != record or version is None:
                record, version = own, await self._write(own, version)
            self._has_recorded = True
        if not record.suspects or _without_secrets(record.signatures) != _without_secrets(self._signatures):
            return False  # or else another release has started since
        is_oldest = self._is_oldest()
        is_current = self._has_searched and is_oldest <= self._has_searched_as_oldest
        if is_current and await self._are_pending(record.misfits):
            return True
        misfits = await self._search(record)
        suspects = frozenset(misfit.function for misfit in misfits)
        if not is_oldest or len(misfits) == _MISFITS_MAX:
            suspects |= record.suspects
        self._report(misfits)
        if (new := record._replace(suspects=suspects, misfits=misfits)) != record:
            await self._write(new, version)
        self._old_keys, self._has_searched, self._has_searched_as_oldest = {}, True, is_oldest
        return bool(suspects)

    async def _with_this_release(self, old: FunctionRecord) -> FunctionRecord:
        location = await self._cell.exists(StateAdmin(self._cell, self._service).locator.path)
        zxid = -1 if location is None else location.mzxid
        signatures, suspects = dict(self._signatures), set(old.suspects)
        for name, before in old.signatures.items():
            if name not in signatures or not signatures[name].covers(before):
                suspects.add(name)
            if name in signatures:
                signatures[name] = signatures[name]._replace(secrets=signatures[name].secrets | before.secrets)
        sent_for = {name: before.key for name, before in old.signatures.items()}
        if not old.location_zxid:
            sent_for = dict.fromkeys(signatures, _OR.join(sorted(self._old_shapes)))
        elif zxid != old.location_zxid:  # an import may have rewritten the keys
            sent_for = {}
            suspects.add(ANY_FUNCTION)
        known = {misfit.function for misfit in old.misfits if misfit.old_key}
        self._old_keys = {
            name: key
            for name, key in sent_for.items()
            if name in signatures and _differs(signatures[name].key, key) and name not in known
        }
        return FunctionRecord(signatures, frozenset(suspects), old.misfits, zxid)

    async def _write(self, record: FunctionRecord, version: int | None) -> int:
        layout = Layout(self._service)
        if version is not None:
            return (await self._cell.set(layout.functions, record.encode(), version=version)).version
        acl, _ = await self._cell.get_acl(layout.root)
        await self._cell.create(layout.functions, record.encode(), acl=acl)
        return 0

    def _is_oldest(self) -> bool:
        instances = self._ownership.directory.instances
        oldest = min(instances, key=lambda name: (instances[name].started_ms, name), default=None)
        return oldest == self._ownership.name

    async def _are_pending(self, misfits: Collection[Misfit]) -> bool:
        ids = {misfit.call for misfit in misfits}
        names = await self._calls.names(sorted({call_id[:2] for call_id in ids})) if ids else []
        return ids <= {StoredCall(name).id for name in names}

    async def _search(self, record: FunctionRecord) -> tuple[Misfit, ...]:
        """Return an example for each suspect that has one. The latest calls come first, because they stay longest."""
        found: dict[str, Misfit] = {}
        old_keys = {misfit.call: misfit.old_key for misfit in record.misfits}
        async for call in all_calls(self._calls, latest_first=True):
            if (fields := call.fields()) is None or (name := fields.function) in found:
                continue
            if name not in record.suspects and ANY_FUNCTION not in record.suspects:
                continue
            old_key = self._old_keys.get(name) or old_keys.get(call.id, "")
            if name not in self._functions:
                found[name] = Misfit(name, call.id, "it has no function of that name")
            elif reason := self._functions[name].mismatch(fields):
                shown = shown_call(fields._replace(error=reason), FunctionRecord(self._signatures))
                found[name] = Misfit(name, call.id, shortened(shown.error, 200))
            elif _differs(key := self._signatures[name].key, old_key):
                found[name] = Misfit(name, call.id, f"they were sent for {old_key}, and would run for {key}", old_key)
            if found.keys() >= record.suspects or len(found) == _MISFITS_MAX:
                break
        return tuple(found.values())

    def _report(self, misfits: Collection[Misfit]) -> None:
        for misfit in misfits:
            if misfit.function not in self._reported:
                self._reported.add(misfit.function)
                text = printable(
                    f"{self._service}: this release cannot run pending calls of {misfit.function:.200} as they were sent, "
                    f"such as {misfit.call}: {misfit.reason}. Keep the old function until its calls have run (name= "
                    "keeps a name, an alias keeps a field, and a new parameter needs a default), or drop the calls: see "
                    f"`synod state {self._service} --calls`."
                )
                _log.warning("%s", text)
                supervisor.tell("warning", text=text)


def _differs(key: str, old_key: str) -> bool:
    return bool(old_key) and key not in old_key.split(_OR)


def _without_secrets(signatures: Mapping[str, Signature]) -> dict[str, Signature]:
    return {name: signature._replace(secrets=frozenset()) for name, signature in signatures.items()}
