"""Probes neighboring instances, and shares the results through the cell.

While an instance suspects others, it has an entry below `/shards/NAME/suspects` with a JSON list of their names. All instances read
these entries, and reach the same verdict (`_failure_detector`). The planner then reassigns the shards of the failed instances.

If the planner's own instance has failed, the instances that suspect it end its leadership. That is harmless if it is alive: two
planners can delay requests, but lose no data.

A suspect that keeps its session is alive, so the network must be at fault. That is logged with its address.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final

from synod.base import SynodError
from synod.client._internal import start_loop, start_task, waiting
from synod.client.recipes import Cache
from synod.formats.services import Instance, decode_suspects, encode_suspects
from synod.framework.directory import Directory, InstanceEntry
from synod.runtime.background import reported
lazy from synod.client import Cell

from ._failure_detector import TICK_S, FailureVerdict, ProbeHistory, ProbeResult, ring_of, watched_by

_log = logging.getLogger("synod.shards")

type Ask = Callable[[Instance], Awaitable[ProbeResult]]
"""Asks another instance whether it answers, for at most a second."""

_LOCKS_AT_ONCE: Final = 256
"""Number of locks that are looked through at the same time: all of a usual service, since each takes two round trips."""

EXPIRY_MARGIN_S: Final = 2.0
"""How long after its timeout a dead instance's session may still exist: ZooKeeper expires sessions once per tick of 2 s."""


class Prober:
    """Runs this instance's probes, and follows the suspicions of all instances.

    Args:
        directory: the started view of the service.
        name: the name of this instance.
        ask: probes one instance.
    """

    def __init__(self, cell: Cell, directory: Directory, name: str, ask: Ask) -> None:
        self.lost: frozenset[str] = frozenset()
        """The instances that count as lost, though their sessions are not over."""
        self._cell = cell
        self._directory = directory
        self._name = name
        self._ask = ask
        self._evidence = ProbeHistory()
        self._verdict = FailureVerdict()
        self._suspicions = Cache(cell, f"{directory.path}/suspects", on_change=lambda _: self._reported.set())
        self._reported = asyncio.Event()
        self._seen: tuple[object, object] = (None, None)
        self._ring: tuple[str, ...] = ()
        self._entry: InstanceEntry | None = None
        self._ended: frozenset[str] = frozenset()  # the lost ones whose election this instance has ended
        self._suspected_since: dict[str, float] = {}
        self._unreachable: set[str] = set()  # the suspects that were logged
        self._questions: set[asyncio.Task[None]] = set()
        self._news = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Begin to watch."""
        await self._suspicions.start()
        self._task = start_loop(self._cell, f"the failure detector of {self._directory.service}", self._watch)

    async def stop(self) -> None:
        """Stop watching, and take all suspicions back."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        for question in self._questions:
            question.cancel()
        await self._suspicions.stop()
        if self._entry is not None:
            await self._entry.stop()

    @property
    def is_suspected(self) -> bool:
        """Whether the probes of another instance fail to reach this one."""
        return any(self._name in suspects for suspects in _decode(self._suspicions.view).values())

    async def wait_changed(self, lost: frozenset[str]) -> None:
        """Wait until other instances count as lost than these."""
        while self.lost == lost:
            self._news.clear()
            await self._news.wait()

    async def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        while self._cell.state != "closed":
            self._look(loop.time())
            self._reported.clear()
            tick = loop.call_later(TICK_S, self._reported.set)
            await self._reported.wait()
            tick.cancel()

    def _look(self, now: float) -> None:
        """Ask those whose turn it is, publish the suspects, and decide which instances count as lost."""
        instances, entries = self._directory.instances, self._suspicions.view
        if self._seen != (instances, entries):
            self._ring = ring_of(instances.values())
            self._verdict.heard(self._ring, _decode(entries), now)
            self._seen = instances, entries
        for name in self._evidence.tick(watched_by(self._ring, self._name), now):
            question = reported("a probe of an instance", asyncio.create_task(self._question(instances[name])))
            self._questions.add(question)
            question.add_done_callback(self._questions.discard)
        suspects = self._evidence.suspects
        self._publish(suspects)
        self._log_unreachable(suspects, now)
        lost = self._verdict.lost(now)
        if lost != self.lost:
            self.lost = lost
            self._news.set()
        for name in (lost & suspects) - self._ended:
            start_task(self._cell, "the replacement of a lost planner", self._end_election(name))
        self._ended = lost & suspects

    def _log_unreachable(self, suspects: frozenset[str], now: float) -> None:
        """Log each suspect once that has outlasted its session timeout: a dead or hung instance would be gone by then."""
        service, instances = self._directory.service, self._directory.instances
        for name in sorted(self._unreachable - suspects):
            self._unreachable.remove(name)
            if name in watched_by(self._ring, self._name):
                _log.info("%s: the instance at %s can be reached again", service, instances[name].address)
        is_current = self._cell.state == "connected"  # otherwise the entry of a dead instance stays in view
        self._suspected_since = {name: self._suspected_since.get(name, now) for name in suspects if is_current}
        patience_s = self._cell.session_timeout_ms / 1_000 + EXPIRY_MARGIN_S
        for name, since in self._suspected_since.items():
            if now - since > patience_s and name not in self._unreachable:
                self._unreachable.add(name)
                _log.warning(
                    "%s: the instance at %s is connected to the cell, but this instance cannot reach it, so writes "
                    "to its keys may get 503. Open that port in the firewall (--internal-ports or "
                    "SYNOD_INTERNAL_PORTS selects the ports), or set SYNOD_HOST on its machine if the address is "
                    "wrong.",
                    service,
                    instances[name].address,
                )

    async def _question(self, instance: Instance) -> None:
        reply = ProbeResult.UNRELATED
        try:
            reply = await self._ask(instance)
        finally:
            self._evidence.heard(instance.name, reply)

    def _publish(self, suspects: frozenset[str]) -> None:
        data = encode_suspects(suspects)
        if self._entry is not None:
            self._entry.change(data)
        elif suspects:
            self._entry = InstanceEntry(self._cell, f"{self._directory.path}/suspects", self._name, data)
            self._entry.start()

    async def _end_election(self, name: str) -> None:
        await self.leave(await self.places_of(name, [f"{self._directory.path}/planner"]))

    async def places_of(self, name: str, locks: Iterable[str]) -> list[str]:
        """Return the places of an instance in the queues of these locks; none where the cell does not answer."""
        stat = self._directory.members.stat(name)
        if stat is None:
            return []
        limit = asyncio.Semaphore(_LOCKS_AT_ONCE)
        found = await asyncio.gather(*(_places_in(self._cell, lock, stat.ephemeral_owner, limit) for lock in locks))
        return [place for places in found for place in places]

    async def leave(self, places: Iterable[str]) -> None:
        """Delete such places. If the cell does not answer, the end of the instance's session does it."""
        done = await asyncio.gather(*map(self._cell.delete, places), return_exceptions=True)
        for error in done:
            if error is not None and not isinstance(error, SynodError):
                raise error


async def _places_in(cell: Cell, lock: str, session_id: int, limit: asyncio.Semaphore) -> list[str]:
    places = []
    async with limit:
        with contextlib.suppress(SynodError):
            for name in await cell.children(lock):
                stat = await cell.exists(waiting.child_of(lock, name))
                if stat is not None and stat.ephemeral_owner == session_id:
                    places.append(waiting.child_of(lock, name))
    return places


def _decode(entries: Mapping[str, bytes]) -> dict[str, frozenset[str]]:
    """Return who suspects whom; a bad entry suspects none."""
    found = {}
    for watcher, data in entries.items():
        with contextlib.suppress(ValueError):
            found[watcher] = decode_suspects(data)
    return found
