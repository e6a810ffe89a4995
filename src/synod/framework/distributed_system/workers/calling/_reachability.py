"""Tells the operator about workers that are running, but that this caller cannot reach, as behind a firewall."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Collection

from synod.client._internal import is_simulated
from synod.formats.state import UnreachableWorkers
from synod.framework.distributed_system.workers.common import Registry, RegistryNode
from synod.framework.key_locks import TRY_S

from ._known_worker import NETWORK_ADVICE, KnownWorker

_log = logging.getLogger("synod.service")


class Reachability:
    """The report of one caller."""

    def __init__(self, registry: Registry) -> None:
        self._registry, self._cell = registry, registry.cell
        self._reported_failures: dict[str, str] = {}  # by the names of the unreachable workers
        self._report_node: RegistryNode | None = None  # the ephemeral znode that publishes those failures

    async def report(self, workers: Collection[KnownWorker]) -> None:
        """Log each worker that has become unreachable, and publish the current list for `synod doctor`."""
        if self._cell.state != "connected":  # the copy of the registry may be outdated, and still list dead workers
            return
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
        if failures == self._reported_failures:
            return
        self._reported_failures = failures
        await self._delete_report()
        if failures:
            self._publish_report(failures)

    def _publish_report(self, failures: dict[str, str]) -> None:
        """Create the report's znode in the background, under a random name."""
        caller = "simulated" if is_simulated() else f"{socket.gethostname()}/{os.getpid()}"
        data = UnreachableWorkers(caller, failures).encode()
        self._report_node = RegistryNode(self._registry, self._registry.paths.unreachable, self._cell.draw_name(), data)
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
