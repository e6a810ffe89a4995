"""Tells the operator about running workers that this caller cannot reach, as behind a firewall, and about missing ones."""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Collection

from synod.base import NoAuth, SynodError
from synod.client._internal import is_simulated
from synod.formats.state import UnreachableWorkers
from synod.framework.distributed_system.workers.common import Registry, RegistryNode
from synod.framework.http.peers import NotSent
from synod.framework.key_locks import TRY_S

from ._known_worker import NETWORK_ADVICE, KnownWorker
from ._missing import MissingWorkers

_log = logging.getLogger("synod.service")


class Reachability:
    """The report of one caller."""

    def __init__(self, registry: Registry, missing: MissingWorkers) -> None:
        self._registry, self._cell, self._missing = registry, registry.cell, missing
        self._caller = "simulated" if is_simulated() else f"{socket.gethostname()}/{os.getpid()}"
        self._published = self._empty = UnreachableWorkers(self._caller, {})
        self._reported_failures: dict[str, str] = {}  # by the names of the unreachable workers
        self._report_node: RegistryNode | None = None  # the ephemeral znode that has `_published`

    async def report(self, workers: Collection[KnownWorker]) -> None:
        """Publish the unreachable and the missing workers for `synod doctor`. Call this about once a second."""
        finds_no_worker, operations = self._missing.update()
        if self._cell.state != "connected":  # the copy of the registry may be outdated, and still list dead workers
            return
        self._reported_failures = self._failures(workers)
        report = UnreachableWorkers(self._caller, self._reported_failures, finds_no_worker, operations)
        if report == self._published:
            return
        try:
            await (self._delete_report() if report == self._empty else self._publish(report))
        except NoAuth:
            pass  # this client may not call the workers either
        except SynodError, NotSent:
            return  # the next call tries again
        self._published = report

    def _failures(self, workers: Collection[KnownWorker]) -> dict[str, str]:
        """Return why each unreachable worker fails, and log those that are new."""
        failures: dict[str, str] = {}
        for worker in workers:
            if worker.name in failures or not _is_alive_but_unreachable(worker):
                continue
            if worker.name in self._reported_failures:
                # Keep the first reason, because each change of the report costs writes to the cell.
                failures[worker.name] = self._reported_failures[worker.name]
            else:
                _log.warning("the worker %s, so it gets no requests. %s", worker.describe_failure(), NETWORK_ADVICE)
                failures[worker.name] = worker.failure
        return failures

    async def _publish(self, report: UnreachableWorkers) -> None:
        """Change the report's znode in the background, or create it under a random name.

        Raises:
            SynodError: the znode was not started.
            NotSent: likewise.
        """
        if self._report_node is not None:
            self._report_node.change(report.encode())
            return
        directory = self._registry.paths.unreachable
        await self._registry.create(directory)
        await self._registry.prove_write_access()
        self._report_node = RegistryNode(self._registry, directory, self._cell.draw_name(), report.encode())
        self._report_node.start()

    async def _delete_report(self) -> None:
        node, self._report_node = self._report_node, None
        if node is not None:
            await node.stop()

    async def close(self) -> None:
        """Delete the published report."""
        with contextlib.suppress(TimeoutError):  # the znode is ephemeral, so it disappears with the session anyway
            async with asyncio.timeout(TRY_S):
                await self._delete_report()


def _is_alive_but_unreachable(worker: KnownWorker) -> bool:
    """Whether a worker has not responded for so long that it would no longer be registered if it were dead."""
    if not worker.failure or worker.has_declined or worker.entry.is_draining:
        return False
    return worker.failed_s >= worker.patience_s
