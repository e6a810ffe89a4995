"""The membership of the processes that run an application's jobs.

Each process keeps an ephemeral znode in a shared directory, and watches that directory. The znode's name encodes the
process's build and clock offset, so that one listing tells the others all they need.

A *build* is a hash of the jobs and their schedules. Members with the same build share the jobs among themselves, so
that during a rollout new jobs start immediately and old jobs keep running.
"""

import asyncio
import contextlib
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from synod.base import SynodError
from synod.client._internal import Contender, start_own_loop, waiting
from synod.formats.jobs import MEMBERS, member_data
from synod.framework._ephemeral_node import EphemeralNode
lazy from synod.client import Cell, Lease

from ._backoff import pause_after
from ._clock import MOVED_S, WallClock, is_near

_NAME: Final = re.compile(r"[0-9a-f]{32}\.(?P<build>[0-9a-f]+)\.(?P<offset>-?\d+)\.")


class JobMember(NamedTuple):
    """The fields encoded in the name of a member's znode."""

    name: str
    build: str
    offset: float
    """Seconds by which its wall clock is ahead of the cell's."""


def member_of(name: str) -> JobMember | None:
    """Read the name of a member's znode; None if it is something else."""
    found = _NAME.match(name)
    return None if found is None else JobMember(name, found["build"], float(found["offset"]))


class Membership(EphemeralNode):
    """Keeps this process listed as a member of one application, and tracks the other members.

    Args:
        path: the application's znode.
        jobs: the names of this process's jobs.
        by: host and process id.
        clock: this process's clock; it must have been compared with the cell's.
        changed: called after each change of the membership.
    """

    def __init__(
        self,
        cell: Cell,
        path: str,
        build: str,
        jobs: Iterable[str],
        by: str,
        clock: WallClock,
        changed: Callable[[], None],
    ) -> None:
        super().__init__()
        self.me = ""
        self._cell = cell
        self._directory = f"{path}/{MEMBERS}"
        self._build = build
        self._by = by
        self._data = member_data(by, jobs)
        self._clock = clock
        self._changed = changed
        self._all: list[JobMember] = []
        self._contender: Contender | None = None
        self._watching: tuple[asyncio.Task[None], Lease] | None = None
        self._offset = 0.0

    @property
    def others(self) -> list[float]:
        """The offsets of all other members' clocks."""
        return [member.offset for member in self._all if member.name != self.me]

    @property
    def present(self) -> list[str]:
        """The names of the members that share the jobs of this build, without those whose clocks are too far off."""
        offsets = [member.offset for member in self._all]
        return [m.name for m in self._all if m.build == self._build and is_near(m.offset, offsets)]

    def clock_has_moved(self) -> None:
        """Tell the others the present offset of this process's clock, if it differs from the one that they know."""
        if abs(self._clock.offset - self._offset) > MOVED_S:
            self.invalidate()

    async def keep(self) -> None:
        """Stay a member until this is cancelled."""
        await self.leave()  # after a failure, the previous znode would still get its share of the jobs
        try:
            await super().keep()
        finally:
            self._stop_watching()

    async def reconcile(self) -> bool:
        """Join with a new znode: the previous znode was lost, or its name has an outdated clock offset."""
        self._offset = round(self._clock.offset)
        if self._stop_watching():
            assert self._contender is not None
            await self._contender.leave()
        mark = f".{self._build}.{self._offset:.0f}.{self._by}-"
        contender = self._contender = Contender(self._cell, self._directory, mark, self._data)
        await contender.join()
        lease = self._cell.lease("the membership", session_id=contender.session_id)
        watch = partial(waiting.watch_for_deletion, self._cell, contender.path, contender.czxid, lease)
        watching = start_own_loop(self._cell, "the watch on the job scheduler's entry", watch)
        self._watching = (watching, lease)
        lease.on_lost(self.invalidate)
        self.me = contender.name
        self._changed()
        return False

    async def recover(self, error: SynodError) -> None:
        """Wait before the next attempt; a member never gives up."""
        await pause_after(self._cell, error, self._directory)

    def _stop_watching(self) -> bool:
        """Stop watching this process's znode and release its lease. Return False if there was no znode."""
        if self._watching is None:
            return False
        (task, lease), self._watching = self._watching, None
        task.cancel()
        lease.let_go()
        self.me = ""
        return True

    async def follow(self) -> None:
        """Follow the list of members until this is cancelled."""
        while not self._cell.is_closed:
            try:
                async for change in self._cell.watch(self._directory, children=True):
                    self._all = [member for name in change.children or () if (member := member_of(name)) is not None]
                    self._changed()
            except SynodError as error:
                await pause_after(self._cell, error, self._directory)

    async def follow_operators(self, changed: Callable[[], None]) -> None:
        """Call `changed` whenever an operator has paused, resumed or started a job, until this is cancelled."""
        while not self._cell.is_closed:
            try:
                async for change in self._cell.watch(self._directory):
                    if change.stat is not None and change.stat.version:
                        changed()
            except SynodError as error:
                await pause_after(self._cell, error, self._directory)

    async def leave(self) -> None:
        """Let the others take over immediately; call this when `keep` was cancelled."""
        if self._contender is not None:
            with contextlib.suppress(SynodError):
                await self._contender.leave()
