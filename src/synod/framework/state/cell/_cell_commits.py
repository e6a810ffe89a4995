"""A group of checked commits as one transaction of the cell. It needs nothing that Apache ZooKeeper lacks.

    set            this session's znode below `clients`, at its version: the receipt
    check          the guard of each queried table, and the stamp of each key that exists
    check or set   each key that exists, at its version; or delete it
    create         each new key. A key that must remain absent is created and deleted
    create         the stored responses and the calls; a stored call deletes its own record
    set            the guard of each written key, and the stamp of each key that is created or deleted

A znode that is created again starts at version 0, so a key's version counts only together with that of a *stamp*, which a share
of its table's keys has in common. A key without a lifetime can vanish only by a deletion, which advances its stamp `gone`. An
expiry advances nothing, so a key with a lifetime uses the stamp `made`, which every creation advances. A stamp that another key
has advanced costs a read, not a restart.

A command that replaces the state resets all versions. It can run only while no session is below `clients`, so versions count
only within the session that has read them.

If the response is lost, the receipt is overwritten at its old version. Either that succeeds, and the transaction can never
apply, or the receipt already holds the ID of the transaction. Start with `CellCommits.write`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import zlib
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from synod.base import (
    BadVersion,
    NodeExists,
    NoNode,
    NotApplied,
    OutcomeUnknown,
    QuotaExceeded,
    SessionExpired,
    SynodError,
    Unimplemented,
    UserError,
    error_for_code,
)
from synod.client import Unavailable
from synod.formats.state import ID_DIGITS, StateValue
from synod.framework.state import EMPTY, Conflict, Lifetimes, Plan, Seen, Slot, guard_of, unsaved
from synod.wire import OP_ERROR, Change, Check, Create, Delete, Multi, Reader, SetData, take_multi

from ._batches import REQUEST_S, Batches, Found
from ._cell_expiry import has_expired
from ._cell_store import FRESH_S, SAVE_ATTEMPTS, CellStore, create_znode

STAMPS: Final = 32
"""How many stamps of each kind a guard has. Their names are stored, so this must never change."""


class Membership(Protocol):
    """The ephemeral znode by which a process counts as a user of the state."""

    async def join(self) -> str:
        """Return its path in the current session, or raise `NotApplied`."""
        ...


class _Terms(NamedTuple):
    """`version` is None if the key has no znode. `member` is the znode of the session that has read them."""

    path: str
    version: int | None
    ttl_ms: int | None
    is_expired: bool
    stamp: str
    stamp_version: int
    member: str


class CellCommits:
    """The `Backend` of a state in the cell. The version of a guard is a session's znode and the version of the guard's."""

    def __init__(self, store: CellStore, membership: Membership, lifetimes: Lifetimes) -> None:
        self._store, self._cell, self._membership, self._lifetimes = store, store.cell, membership, lifetimes
        self._root = f"{store.layout.root}/guards"
        self._unsynced = Batches(store.cell, syncs=False)
        self._receipt: tuple[str, int] | None = None
        self._created: set[int] = set()  # the guards that are known to exist

    def _guard_path(self, guard: int) -> str:
        return f"{self._root}/{guard:03x}"

    def _stamp_path(self, key: str, *, of_creation: bool) -> str:
        number = zlib.crc32(key.encode("utf-8", "surrogatepass")) % STAMPS
        return f"{self._root}/{guard_of(key):03x}/{'made' if of_creation else 'gone'}-{number}"

    async def _read(self, paths: Sequence[list[str]], what: str, *, is_current: bool = True) -> list[list[Found]]:
        read = (self._store.batches if is_current else self._unsynced).read
        try:
            return [await read(paths[0])] if len(paths) == 1 else await asyncio.gather(*map(read, paths))
        except SynodError as error:
            self._store.raise_unread(what, error)

    async def read(self, keys: Sequence[str], *, is_current: bool = False) -> list[Seen]:
        """Read each key after its stamp."""
        member = await self._membership.join()
        expires = [self._lifetimes(key) is not None for key in keys]
        while True:
            paths = [
                [self._stamp_path(key, of_creation=has_lifetime), self._store.layout.key_path(key)]
                for key, has_lifetime in zip(keys, expires, strict=True)
            ]
            fresh_until = self._store.clock() + FRESH_S
            found = await self._read(paths, keys[0], is_current=is_current)
            seen = [self._seen(*pair, member, fresh_until) for pair in zip(paths, found, strict=True)]
            actual = [
                guess if one.terms.version is None else one.terms.ttl_ms is not None
                for guess, one in zip(expires, seen, strict=True)
            ]
            if actual == expires:
                return seen
            expires = actual  # another release has written a key

    def _seen(self, paths: list[str], found: list[Found], member: str, fresh_until: float) -> Seen:
        (stamp, path), (stamped, value) = paths, found
        stamp_version = 0 if stamped is None else stamped[1]
        if value is None:
            return Seen(EMPTY, _Terms(path, None, None, False, stamp, stamp_version, member))
        _, ttl_ms, state = StateValue.of(path, value[0])
        is_expired = has_expired(self._cell, value)
        terms = _Terms(path, value[1], ttl_ms, is_expired, stamp, stamp_version, member)
        return Seen(EMPTY if is_expired else state, terms, math.inf if ttl_ms is None else fresh_until)

    async def guards(self, guards: Collection[int]) -> dict[int, object]:
        """Return the current versions of guards."""
        member = await self._membership.join()
        found = await self._read([[self._guard_path(guard)] for guard in guards], "a table")
        return {guard: (member, 0 if value is None else value[1]) for guard, [value] in zip(guards, found, strict=True)}

    async def has_changed(self, slots: Sequence[Slot], delivered: Sequence[str]) -> bool:
        """Return whether one of these slots has another version, or one of these calls is gone."""
        paths = [*(slot.path for slot in slots), *map(self._store.layout.call_path, delivered)]
        found = [value for [value] in await self._read([[path] for path in paths], "a request")]
        versions = [None if value is None else value[1] for value in found]
        return versions[: len(slots)] != [slot.version for slot in slots] or None in versions[len(slots) :]

    async def repair(self) -> None:
        """Create the directories."""
        self._created.clear()
        with _as_unavailable():
            await self._store.prepare()

    async def write(self, plan: Plan) -> None:
        """Apply a plan."""
        store = self._store
        write, fresh_until = b"%0*x" % (ID_DIGITS, next(store.write_ids)), store.clock() + FRESH_S
        guards: dict[int, tuple[str, int]] = plan.guards  # type: ignore[assignment]
        checks = {Check(self._guard_path(guard), version) for guard, (_, version) in guards.items()}
        written = {*map(guard_of, plan.writes)}
        advanced = {*map(self._guard_path, written)}
        changes: list[Change] = []
        after: list[tuple[Seen, _Terms]] = []
        for key, seen in plan.base.items():
            if seen.terms.version is not None:
                checks.add(Check(seen.terms.stamp, seen.terms.stamp_version))
            new = plan.writes.get(key)
            if (terms := self._change(key, seen.terms, new, write, changes, advanced)) and new:
                after.append((new, terms))
        changes += store.calls.changes(plan.delivered, plan.calls)
        changes += [store.response_change(slot, write + value) for slot, value in plan.responses]
        if plan.admitted:
            await store.calls.admit(plan.admitted)
        members = {seen.terms.member for seen in plan.base.values()} | {member for member, _ in guards.values()}
        whole = [*sorted(checks), *changes, *[SetData(path, b"", -1) for path in sorted(advanced)]]
        await self._commit(write, whole, members, {*guards, *map(guard_of, plan.base)})
        for new, terms in after:
            new.terms = terms._replace(stamp_version=terms.stamp_version + 1) if terms.stamp in advanced else terms
            new.fresh_until = math.inf if terms.ttl_ms is None else fresh_until
        guards.update({guard: (member, version + (guard in written)) for guard, (member, version) in guards.items()})
        store.note_stored(plan.responses)

    def _change(
        self, key: str, terms: _Terms, new: Seen | None, write: bytes, changes: list[Change], advanced: set[str]
    ) -> _Terms | None:
        """Add the operations for one key, and return the terms of its new state if they are known."""
        path, version = terms.path, terms.version
        if version is None and (new is None or new.state == EMPTY):
            changes += (Create(path), Delete(path))
            return None
        if new is None and version is not None and not terms.is_expired:
            changes.append(Check(path, version))
            return None
        state, ttl_s = EMPTY if new is None else new.state, self._lifetimes(key)
        ttl_ms = None if ttl_s is None else round(ttl_s * 1000)
        value = StateValue(write, ttl_ms, state).encoded()
        if version is not None:
            if state != EMPTY and ttl_ms == terms.ttl_ms and not terms.is_expired:
                changes.append(SetData(path, value, version))
                return terms._replace(version=version + 1)
            changes.append(Delete(path, version))  # also if expired: a late commit must not revive it
            advanced.add(self._stamp_path(key, of_creation=False))
        if state != EMPTY:
            changes.append(create_znode(path, value, ttl_ms))
            advanced.add(self._stamp_path(key, of_creation=True))
        return terms._replace(version=0, ttl_ms=ttl_ms) if version is None else None

    async def _commit(self, write: bytes, changes: list[Change], members: set[str], guards: set[int]) -> None:
        """Send a transaction until its outcome is known."""
        for _ in range(SAVE_ATTEMPTS):
            path, version = receipt = await self._prepare(guards)
            if members - {path}:
                raise Conflict("the keys were read in an earlier session")
            self._receipt = None
            try:
                request = Multi((SetData(path, write, version), *changes))
                code = await self._cell.submit(request, path, _take_error, timeout=REQUEST_S)
            except OutcomeUnknown:
                if await self._was_applied(path, version, write):
                    return
            except NotApplied as error:
                kind = UserError if isinstance(error, UserError) and not self._cell.is_closed else Unavailable
                raise unsaved(kind, "the commit could not be sent to the cell", retry=True, source=error) from error
            else:
                self._receipt = receipt if code else (path, version + 1)
                if code:
                    raise await self._explained(code, changes)
                return
        raise _unavailable()

    async def _prepare(self, guards: set[int]) -> tuple[str, int]:
        """Create missing guards, and return the receipt. If its version is unknown, advance it, which voids earlier attempts."""
        path = await self._membership.join()
        with _as_unavailable():
            if self._receipt is None or self._receipt[0] != path:
                self._created.clear()
                self._receipt = path, (await self._cell.set(path, b"", timeout=REQUEST_S)).version
            for guard in sorted(guards - self._created):
                if await self._cell.exists(directory := self._guard_path(guard), timeout=REQUEST_S) is None:
                    await self._cell.ensure_path(self._root, timeout=REQUEST_S)
                    stamps = [f"{directory}/{kind}-{number}" for kind in ("made", "gone") for number in range(STAMPS)]
                    with contextlib.suppress(NodeExists):
                        await self._cell.multi([*map(Create, (directory, *stamps))], timeout=REQUEST_S)
                self._created.add(guard)
        return self._receipt

    async def _was_applied(self, path: str, version: int, write: bytes) -> bool:
        """Decide the outcome of a transaction. An error of these requests says nothing about that outcome."""
        for _ in range(SAVE_ATTEMPTS):
            try:
                with contextlib.suppress(BadVersion):
                    await self._cell.set(path, b"", version=version, timeout=REQUEST_S)
                    return False
                return (await self._cell.get(path, timeout=REQUEST_S))[0] == write
            except (OutcomeUnknown, Unavailable):
                continue
            except NotApplied:  # the session has ended
                break
        raise OutcomeUnknown(
            "the cell did not confirm whether the transaction was saved. Retry the request with the same "
            "Idempotency-Key, or read the records to find out."
        )

    async def _explained(self, code: int, changes: list[Change]) -> SynodError:
        error = error_for_code(code, f"error {code}")
        if isinstance(error, NoNode | NodeExists | BadVersion):
            return Conflict("a condition of the commit does not hold")
        if isinstance(error, QuotaExceeded):
            return await self._store.quota_error("the transaction", error, changes)
        if isinstance(error, Unimplemented):
            cause = "a table with ttl_s needs znodes with a time to live, which the server lacks"
            return unsaved(UserError, cause, "Apache ZooKeeper needs extendedTypesEnabled=true.")
        return unsaved(NotApplied, f"the cell refused the commit ({type(error).__name__})")


def _unavailable() -> Unavailable:
    return unsaved(Unavailable, "the cell is not responding", "Try again later.")


@contextlib.contextmanager
def _as_unavailable() -> Iterator[None]:
    """Surround the requests that precede a commit. Their outcome is not that of the commit."""
    try:
        yield
    except (OutcomeUnknown, NoNode, SessionExpired):
        raise _unavailable() from None


def _take_error(reader: Reader) -> int:
    """Return the code with which a transaction was rejected, or 0."""
    start = reader.at
    if reader.take_int() != OP_ERROR:
        return 0
    reader.at = start
    return next(result.err for result in take_multi(reader) if result.err)
