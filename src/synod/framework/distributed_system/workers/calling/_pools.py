"""One `Pool` for each operation that a worker has announced, and a default pool for every other path.

A worker with a single function is in all pools. The default pool has no other workers, so an unknown operation is an outage of that
pool: its requests wait as long as they would for a first worker, and move when a worker announces the operation.
"""

import asyncio
import logging
from functools import partial
from typing import Final

from synod.client._internal import start_loop
from synod.formats.state import WorkerEntry
from synod.framework.balance import NoEndpoint
from synod.framework.distributed_system.backends import SystemOptions
from synod.framework.distributed_system.workers.common import TICK_S, Registry

from ._known_worker import KnownWorker
from ._missing import MissingWorkers
from ._pool import Pool
from ._reachability import Reachability
from ._roster import Roster

_log: Final = logging.getLogger("synod.service")


class Pools:
    """The pools of one caller.

    Attributes:
        default: for a path that is not in `by_operation`.
        by_operation: a pool stays when its last worker has left, so that its requests can wait for a restart.
        everyone: all workers, for `system.nodes`. It sends no requests.
        missing: what the requests do not find, for the operator.
    """

    def __init__(self, registry: Registry, options: SystemOptions) -> None:
        self._registry, self._options = registry, options
        self.default = self._new_pool(None)
        self.by_operation: dict[str | None, Pool] = {}  # replaced and never modified, so that any thread may read it
        self.everyone = Roster(registry, options, None, lambda _: True)
        self.missing = MissingWorkers(registry)
        self._reachability = Reachability(registry, self.missing)
        self._handlers_in_last_warning: list[str] = []
        self._is_closed = False
        self._loops = [
            start_loop(registry.cell, "the watch on the workers", self._tick_forever),
            start_loop(registry.cell, "the report of unreachable workers", self._report_forever),
        ]

    def _new_pool(self, operation: str | None) -> Pool:
        roster = Roster(self._registry, self._options, operation, partial(self._may_send, operation))
        return Pool(self._registry, roster)

    def _may_send(self, operation: str | None, entry: WorkerEntry) -> bool:
        """Return whether a worker may get this system's requests for an operation.

        Two programs can share a namespace by mistake. So a system that is a worker itself sends only to workers like its
        own: those with the same function's name, or those with operations. Its own workers carry it through a rename.
        """
        own = self._options.handlers
        return entry.slots_for(operation) > 0 and (own is None or entry.handler == own.name)

    def _all(self) -> list[Pool]:
        return [self.default, *self.by_operation.values()]

    def known(self) -> list[KnownWorker]:
        """Return the workers of all pools. A worker appears once for each of its pools."""
        return [worker for pool in self._all() for worker in pool.workers()]

    def avoided(self) -> set[str]:
        """Return the names of the workers that are avoided for some operation."""
        return {worker.name for pool in self._all() for worker in pool.workers() if pool.avoids(worker)}

    async def require_known(self, path: str | None) -> None:
        """Raise `NoEndpoint` immediately if no worker has ever had an operation."""

        def is_unknown() -> bool:
            return path not in self.by_operation and not self.default.workers()

        if is_unknown() and not await self._registry.is_outdated() and is_unknown():
            raise NoEndpoint(f"the request was not applied, because {self._registry.lacks(path)}")

    # -- following the registry -----------------------------------------------------------------------

    def refresh(self) -> None:
        """Follow a change of the registry."""
        added = [name for name in self._registry.operations() if name not in self.by_operation]
        if added and not self._is_closed:
            self.by_operation = self.by_operation | {name: self._new_pool(name) for name in added}
            self.default.reroute()
        for pool in self._all():
            pool.refresh()
        self.everyone.refresh()
        self._warn_of_different_handlers()

    def _warn_of_different_handlers(self) -> None:
        """Warn if a single function runs beside another handler, unless the previous warning listed the same handlers."""
        serving = [entry for entry in self._registry.entries.values() if not entry.is_draining]
        handlers = sorted({entry.handler or "a dict of operations" for entry in serving})
        if len(handlers) > 1 and handlers != self._handlers_in_last_warning:
            _log.warning(
                'the workers of the namespace %r run different handlers, and a caller with handler="remote" may reach '
                "any of them: %s. Give each handler its own `namespace`, unless you are replacing it.",
                self._registry.namespace,
                ", ".join(handlers),
            )
            self._handlers_in_last_warning = handlers

    # -- in the background ----------------------------------------------------------------------------

    async def _tick_forever(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self.everyone.tick()
            for pool in self._all():
                pool.tick()

    async def _report_forever(self) -> None:
        """This has its own task, because it waits for the cell."""
        while True:
            await asyncio.sleep(2 * TICK_S)
            await self._reachability.report(self.known())

    async def close(self) -> None:
        """End all waits and connections."""
        self._is_closed = True
        for loop in self._loops:
            loop.cancel()
        await asyncio.gather(*(pool.close() for pool in self._all()))
        await asyncio.gather(*self._loops, return_exceptions=True)
        await self._reachability.close()
