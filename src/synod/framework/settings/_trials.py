"""Has running instances validate a version for a publisher that cannot import the user's class, such as the CLI.

Each instance keeps an ephemeral znode below `instances`, which reports the version that it uses, what it has rejected,
and the fields of its class. A proposal is an ephemeral znode below `trials` that is addressed to one instance. That
instance writes its verdict into the proposal's data. If it does not, the other instances step in one after another,
each after a short delay.

During a rollout, instances know different fields. So one instance of each kind is asked.

Only the user's class knows what is valid: a schema in the cell would know types, but no validators. Each instance
checks a published version again, and keeps its previous values if the version is invalid.

Up to three releases with different fields are asked, and a name is accepted if any running release has the field.
"""

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from synod.base import NoAuth, NodeExists, NoNode, NotApplied, SynodError, UserError
from synod.client import PERM_DELETE, PERM_READ, PERM_WRITE, Cell
from synod.client._internal import claims
from synod.formats import read_object
from synod.formats.settings import SettingsEntry, Version, paths
from synod.framework._task_group import run_together

from ._acl import child_acl
from ._known_fields import entries, store_fields
from ._shape import Shape, encode

_log = logging.getLogger("synod.settings")

TURN_S: Final = 1.0
"""How long an instance waits for each one before it to answer."""

ASKED_TURNS: Final = 2
"""How many turns the instance has that was asked: the others may know fewer fields."""

KINDS_MAX: Final = 3
"""Maximum number of kinds of instances that are asked: more builds than that rarely run side by side."""

ANSWER_S: Final = 5.0
"""How long a proposal waits for an answer."""

REPORT_S: Final = 1.0
"""How long the start and the end of a program wait for its entry in the list of instances."""

ARRIVE_S: Final = 1.0
"""How long the first proposal waits for instances that could not create their directory."""

PAUSE_S_MAX: Final = 60.0
"""Maximum pause before a process that the cell refuses as an instance tries again."""

type Try = Callable[[Version], tuple[str, ...]]
"""Tries a version, and returns the changed names in it that the class does not know."""


class Tried(NamedTuple):
    """The result of a proposal that an instance has accepted.

    Args:
        by: names the instance; the one that knows most of what is changed, if several were asked.
        unknown: the dotted names whose values the proposal changes, and that no class knows.
    """

    by: str
    unknown: tuple[str, ...] = ()


class Refused(UserError):
    """A running instance rejected a proposal. Nothing was published.

    Correct the value. The message includes the instance's reason.
    """


class SettingsInstance:
    """Lists this process as an instance, and validates proposals.

    Args:
        attempt: validates a version, and raises if it cannot be used.
        description: see `describe`.
    """

    def __init__(self, cell: Cell, path: str, shape: Shape, attempt: Try, description: object = ()) -> None:
        self._cell = cell
        self._path = path
        self._fields = tuple(shape[0].fields)
        self._shape = shape
        self._table = encode(shape)
        self._description = description
        self._try = attempt
        self._own = ""
        self._state = b"{}"
        self._listed = asyncio.Event()

    async def report(self, **state: Any) -> None:  # noqa: ANN401 -- values of JSON
        """Tell others the state of this process: the version that it uses, and what it refuses. An error is not important."""
        self._state = SettingsEntry(claims.process_name(), self._fields, self._table, **state).encode()
        if self._own:
            with contextlib.suppress(SynodError):
                await self._cell.set(self._own, self._state, timeout=REPORT_S)

    async def listed(self) -> None:
        """Wait until others find this process, but not for long: it works without that as well."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPORT_S):
                await self._listed.wait()

    async def serve(self) -> None:
        """Be listed, and answer proposals, until this is cancelled. The settings are followed even if the cell refuses this."""
        pause = REPORT_S
        reported: set[type] = set()
        while True:
            try:
                await run_together(self._stay(), self._answer())
            except* SynodError as failures:
                error = failures.exceptions[0]
                if type(error) not in reported:
                    reported.add(type(error))
                    self._warn(error)
            self._listed.set()  # there is nothing to wait for
            await asyncio.sleep(pause)
            pause = min(2 * pause, PAUSE_S_MAX)

    def _warn(self, error: Exception) -> None:
        cure = "It will try again"
        if isinstance(error, NoAuth):
            cure = "Allow it to create znodes in `instances` and `trials` below the settings"
        _log.warning(
            "settings: %s: this process cannot validate proposed changes: %s. %s. "
            "Until then, `synod settings` asks other instances",
            self._path,
            error,
            cure,
        )

    async def leave(self) -> None:
        """Remove this process from the list: the client, which may belong to the program, stays open."""
        if self._own and self._cell.state == "connected":
            with contextlib.suppress(SynodError):
                await self._cell.delete(self._own, timeout=REPORT_S)

    async def _directory(self, name: str) -> str:
        """Return a directory below the settings once it exists. If this process may not create it, the first proposal does."""
        directory = f"{self._path}/{name}"
        try:
            await self._cell.ensure_path(directory)
        except NoAuth:
            self._listed.set()  # the program's start does not wait for that
            async for change in self._cell.watch(directory):
                if change.stat is not None:
                    break
        return directory

    async def _stay(self) -> None:
        """Keep an entry of this process, in every session."""
        await self.leave()  # after a failure, the previous entry may still exist
        directory = await self._directory("instances")
        await store_fields(self._cell, self._path, self._shape, self._description)
        while True:
            told = self._state
            acl = await child_acl(self._cell, self._path, PERM_READ, PERM_WRITE | PERM_DELETE)
            self._own = await self._cell.create(f"{directory}/i-", told, ephemeral=True, sequential=True, acl=acl)
            if self._state != told:
                await self._cell.set(self._own, self._state)
            self._listed.set()
            async for change in self._cell.watch(self._own):
                if change.stat is None:
                    break  # the session has ended

    async def _answer(self) -> None:
        """Answer proposals concurrently, since a new one may arrive while this process waits to answer an earlier one."""
        directory = await self._directory("trials")
        seen: set[str] = set()
        async with asyncio.TaskGroup() as tasks:
            async for change in self._cell.watch(directory, children=True):
                names = set(change.children or ())
                for name in sorted(names - seen):
                    tasks.create_task(self._answer_one(f"{directory}/{name}"))
                seen = names

    async def _answer_one(self, proposal: str) -> None:
        try:
            names = sorted(await self._cell.children(f"{self._path}/instances"))
            own = self._own.rpartition("/")[2]
            data, stat = await self._cell.get(proposal)
            if _asked(data) != own:
                turns = ASKED_TURNS + (names.index(own) if own in names else len(names))
                if await self._is_answered(proposal, turns * TURN_S):
                    return
            if stat.version == 0:
                await self._cell.set(proposal, json.dumps(self._validate(data)).encode(), version=0)
        except SynodError:
            pass  # the proposer has gone, or another instance was faster

    async def _is_answered(self, proposal: str, within_s: float) -> bool:
        """Wait until an instance before this one has answered, or the proposal is gone. False if the time is over."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                async for change in self._cell.watch(proposal):
                    if change.stat is None or change.stat.version:
                        return True
        return False

    def _validate(self, data: bytes) -> dict[str, Any]:
        by = claims.process_name()
        try:
            unknown = self._try(Version.decode(data))
        except (UserError, ValueError) as refusal:
            return {"by": by, "refusal": str(refusal)}
        return {"by": by, "refusal": "", "unknown": unknown}


async def try_elsewhere(cell: Cell, path: str, version: Version) -> Tried | None:
    """Have a running instance of each kind try a version; None if no instance runs.

    Raises:
        Refused: an instance refuses it.
        NotApplied: no instance has answered.
    """
    await _invite(cell, path)
    answers = []
    for instance in await _one_of_each_kind(cell, path, version):
        tried = await _try_with(cell, path, version, instance)
        answers += [] if tried is None else [tried]
    if not answers:
        return None
    unknown = {
        name
        for name in set().union(*(one.unknown for one in answers))
        if all(any(f"{name}.".startswith(f"{other}.") for other in one.unknown) for one in answers)
    }  # a build that does not know a group does not know the names inside it either
    return Tried(answers[0].by, tuple(sorted(unknown)))


async def _invite(cell: Cell, path: str) -> None:
    """Create the directories for instances that may only read the settings, and wait a moment for the first of them."""
    if await cell.exists(f"{path}/instances") is not None:
        return
    with contextlib.suppress(NoAuth, TimeoutError):
        await cell.ensure_path(f"{path}/trials")
        await cell.ensure_path(f"{path}/instances")
        async with asyncio.timeout(ARRIVE_S):
            async for change in cell.watch(f"{path}/instances", children=True):
                if change.children:
                    return


async def _one_of_each_kind(cell: Cell, path: str, version: Version) -> list[str]:
    """Return the names of instances whose classes have different fields; first the one that knows most of what is changed."""
    try:
        before = Version.decode((await cell.get(path))[0])
    except NoNode:
        return []  # no instance was ever there
    except ValueError:
        before = Version()
    changed = set(map(paths.field_of, version.changes(before)))
    kinds: dict[frozenset[str], str] = {}
    for name, entry in (await entries(cell, path)).items():
        kinds.setdefault(frozenset({*entry.fields, json.dumps(entry.shape)}), name)  # nested fields count as well
    by_use = sorted(kinds, key=lambda fields: -len(fields & changed))
    return [kinds[fields] for fields in by_use[:KINDS_MAX]]


def _asked(data: bytes) -> str:
    """Return the name of the instance that a proposal asks."""
    try:
        return str(read_object(data).get("asked", ""))
    except ValueError:
        return ""


async def _try_with(cell: Cell, path: str, version: Version, instance: str) -> Tried | None:
    """Ask one instance, or another one if it does not answer; None if there is none any more."""
    try:
        acl = await child_acl(cell, path, PERM_READ, PERM_WRITE)  # all programs that may read the settings may answer
        data = json.dumps({**json.loads(version.encode()), "asked": instance}, ensure_ascii=False).encode()
        proposal = await cell.create(f"{path}/trials/t-", data, ephemeral=True, sequential=True, acl=acl)
    except NoNode:
        return None  # no instance was ever there
    try:
        async with asyncio.timeout(ANSWER_S):
            async for change in cell.watch(proposal):
                if change.stat is None:
                    break
                if change.stat.version:
                    answer = json.loads(change.data or b"{}")
                    if answer["refusal"]:
                        raise Refused(
                            f"validation failed in {answer['by']}: {answer['refusal']}. Nothing was published."
                        )
                    return Tried(str(answer["by"]), tuple(map(str, answer.get("unknown", ()))))
    except TimeoutError:
        pass
    finally:
        with contextlib.suppress(NoNode, NodeExists):
            await cell.delete(proposal)
    raise NotApplied(
        f"no running instance validated the change within {ANSWER_S:g} s. Nothing was published. Try again."
    )
