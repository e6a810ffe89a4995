"""What a caller does about workers that it cannot reach.

`Reachability` has three jobs:

- `is_hopeless` decides when requests stop waiting for a worker.
- `obstacle` explains why a request has no slot, for error messages and warnings.
- `report` tells the operator about workers that are running but unreachable, as behind a firewall.

A worker is *failing* if this caller's latest claim on one of its slots has failed. `KnownWorker.failure` then holds the reason, and
is otherwise empty. Either the worker did not respond, or it *declined* the claim, which shows that the network works.

An *outage* is a time in which no registered worker is healthy or draining. Requests wait through a short outage, such as an
election or a restart. The time limit counts from the start of the outage and not of the request. Otherwise each request of a
batch would wait for the whole limit, and the batch could take hours to fail.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Collection
from typing import Final

from synod.client._internal import State, is_simulated, silence_of
from synod.formats.state import UnreachableWorkers
from synod.framework.distributed_system.workers.common import TICK_S, Registry, RegistryNode
from synod.framework.key_locks import TRY_S

from ._known_worker import KnownWorker

_log = logging.getLogger("synod.service")

_OUTAGE_WAIT_S_MIN: Final = 15.0
"""Requests wait at least this long in an outage. It is enough for an election, a restart or the expiry of a default session."""

_NETWORK_ADVICE: Final = (
    "If that worker runs, check its address (SYNOD_HOST), and that the firewall allows its port (SYNOD_INTERNAL_PORTS)."
)


class Reachability:
    """Tracks whether one caller can reach its workers. The methods take all workers that are currently registered."""

    def __init__(self, registry: Registry) -> None:
        self._registry, self._cell = registry, registry.cell
        self._outage_s = 0.0  # how long the current outage has lasted
        self._reported_failures: dict[str, str] = {}  # by the names of the unreachable workers
        self._report_node: RegistryNode | None = None  # the ephemeral znode that publishes those failures
        self._cell.add_listener(self._on_cell_state)

    # -- how long requests wait -----------------------------------------------------------------------

    def tick(self, workers: Collection[KnownWorker]) -> None:
        """Measure the duration of an outage. Call this every `TICK_S`."""
        if _has_live_worker(workers):
            self._outage_s = 0.0
        else:
            self._outage_s += TICK_S

    def restart_outage(self) -> None:
        """Count the outage from zero, so that requests wait again. Call this when workers are about to return."""
        self._outage_s = 0.0

    def _on_cell_state(self, state: State) -> None:
        if state == "connected":  # if the cell was down, the workers need time to reconnect too
            self.restart_outage()

    def is_hopeless(self, workers: Collection[KnownWorker]) -> bool:
        """Whether an outage has lasted so long that requests should fail instead of waiting."""
        if self._outage_s < _OUTAGE_WAIT_S_MIN or _has_live_worker(workers):
            return False
        # A failing worker that is still registered may only be paused. So requests also wait for each worker's
        # `patience_s`, the time after which its session must have expired if it is dead.
        return all(self._outage_s >= worker.patience_s for worker in workers)

    # -- what the program is told ---------------------------------------------------------------------

    def obstacle(self, workers: Collection[KnownWorker]) -> str:
        """Explain why a request has no slot. The text completes a message such as "the request was not applied, because"."""
        namespace = f"the namespace {self._registry.namespace!r}"
        serving = [worker for worker in workers if not worker.entry.is_draining]  # the others are stopping
        if self._cell.refusal:  # the cell has rejected this client's credentials
            return f"{silence_of(self._cell)}. Give the program a valid file from `synod user`."
        if any(not worker.failure for worker in serving):
            return f"all workers of {namespace} are busy."
        if self._cell.state != "connected":
            return f"this process cannot reach the cell, which the workers of {namespace} need too. Invocation `synod doctor`."
        if not workers:
            return (
                f"no worker is running in {namespace}. Start a process that passes a function as `handler`, with this "
                "namespace."
            )
        if not serving:
            return f"all workers of {namespace} are stopping."
        failing = serving[0]  # all of them are failing, so any one is an example
        explanation = f"no worker of {namespace} takes requests. For example, {_describe_failure(failing)}."
        if failing.has_declined:  # it has responded, so the network is not the problem
            return explanation
        return f"{explanation} {_NETWORK_ADVICE}"

    # -- what the operator is told --------------------------------------------------------------------

    async def report(self, workers: Collection[KnownWorker]) -> None:
        """Log each worker that has become unreachable, and publish the current list for `synod doctor`."""
        if self._cell.state != "connected":  # the copy of the registry may be outdated, and still list dead workers
            return
        failures: dict[str, str] = {}
        for worker in workers:
            if not _is_alive_but_unreachable(worker):
                continue
            if worker.name in self._reported_failures:
                # Keep the first reason, because each change of the report costs writes to the cell.
                failures[worker.name] = self._reported_failures[worker.name]
            else:
                _log.warning("the worker %s, so it gets no requests. %s", _describe_failure(worker), _NETWORK_ADVICE)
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
        """Stop following the cell's state, and delete the published report."""
        self._cell.remove_listener(self._on_cell_state)
        with contextlib.suppress(TimeoutError):  # the znode is ephemeral, so it disappears with the session anyway
            async with asyncio.timeout(TRY_S):
                await self._delete_report()


def _has_live_worker(workers: Collection[KnownWorker]) -> bool:
    """Whether any worker is healthy or draining, which means that there is no outage.

    A draining worker takes no new requests. It counts nevertheless, because its replacement can only start when the
    drain has finished, and requests should wait for that replacement.
    """
    return any(worker.entry.is_draining or not worker.failure for worker in workers)


def _is_alive_but_unreachable(worker: KnownWorker) -> bool:
    """Whether a worker has not responded for so long that it would no longer be registered if it were dead."""
    if not worker.failure or worker.has_declined or worker.entry.is_draining:
        return False
    return worker.failed_s >= worker.patience_s


def _describe_failure(worker: KnownWorker) -> str:
    """Return a clause such as "node1 at 10.0.0.1:7200 cannot reach the cell"."""
    return f"{worker.label} at {worker.entry.address} {worker.failure}"
