"""What a caller does about workers that it cannot reach: how long requests wait, and what the program and the operator are told.

An *outage* is a time in which every registered worker has failed, or none is registered. Requests wait through a short outage, such
as an election or a restart. The limit counts from the start of the outage and not of the request. Otherwise each request of a batch
would wait by itself, and the batch could take hours to fail.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Collection
from typing import Final

from synod.client import State, is_simulated
from synod.client._internal import silence_of
from synod.formats.state import UnreachableWorkers
from synod.framework.key_locks import TRY_S

from ._frames import TICK_S
from ._known_worker import KnownWorker
from ._registry import Registry, RegistryNode

_log = logging.getLogger("synod.service._system")

_OUTAGE_S: Final = 15.0
"""How long requests wait without any worker. That outlasts an election, a restart or the end of a default session."""

_CHECK_PORTS: Final = (
    "If that worker runs, check its address (SYNOD_HOST), and that the firewall allows its port (SYNOD_INTERNAL_PORTS)."
)


class Reachability:
    """Watches the workers of one caller. Call `tick` every `TICK_S`."""

    def __init__(self, registry: Registry) -> None:
        self._registry, self._cell = registry, registry.cell
        self._outage_s = 0.0
        self._unreachable: dict[str, str] = {}
        self._report: RegistryNode | None = None
        self._cell.add_listener(self._note_state)

    def _note_state(self, state: State) -> None:
        if state == "connected":  # after an outage of the cell, the workers need time to return too
            self.restart_outage()

    def tick(self, workers: Collection[KnownWorker]) -> None:
        """Count the time of an outage."""
        self._outage_s = 0.0 if _has_live_worker(workers) else self._outage_s + TICK_S

    def restart_outage(self) -> None:
        """Let requests wait again, because workers are about to return."""
        self._outage_s = 0.0

    def is_hopeless(self, workers: Collection[KnownWorker]) -> bool:
        """Whether requests should stop waiting. A worker that is registered may only be paused, until its session ends."""
        if self._outage_s < _OUTAGE_S or _has_live_worker(workers):
            return False
        return all(self._outage_s >= worker.patience_s for worker in workers)

    def obstacle(self, workers: Collection[KnownWorker]) -> str:
        """Return why a request has no slot, as sentences of which the first follows "because"."""
        namespace = f"the namespace {self._registry.namespace!r}"
        serving = [worker for worker in workers if not worker.entry.is_draining]
        if self._cell.refusal:
            return f"{silence_of(self._cell)}. Give the program a valid file from `synod user`."
        if any(not worker.failure for worker in serving):
            return f"all workers of {namespace} are busy."
        if self._cell.state != "connected":
            return f"this process cannot reach the cell, which the workers of {namespace} need too. Run `synod doctor`."
        if not workers:
            return (
                f"no worker is running in {namespace}. Start a process that passes a function as `handler`, with this "
                "namespace."
            )
        if not serving:
            return f"all workers of {namespace} are stopping."
        worker = serving[0]
        example = f"no worker of {namespace} takes requests. For example, {_describe(worker)}."
        return example if worker.has_declined else f"{example} {_CHECK_PORTS}"

    async def report(self, workers: Collection[KnownWorker]) -> None:
        """Log the workers that are alive but unreachable, and publish them for `synod doctor`."""
        if self._cell.state != "connected":  # their entries may be outdated
            return
        unreachable = [worker for worker in workers if _is_unreachable(worker)]
        for worker in unreachable:
            if worker.name not in self._unreachable:
                _log.warning("the worker %s, so it gets no requests. %s", _describe(worker), _CHECK_PORTS)
        reasons = {worker.name: self._unreachable.get(worker.name, worker.failure) for worker in unreachable}
        if reasons == self._unreachable:
            return
        self._unreachable = reasons
        await self._withdraw_report()
        if reasons:
            caller = "simulated" if is_simulated() else f"{socket.gethostname()}/{os.getpid()}"
            report = UnreachableWorkers(caller, reasons).encode()
            self._report = RegistryNode(
                self._registry, self._registry.paths.unreachable, self._cell.draw_name(), report
            )
            self._report.start()

    async def _withdraw_report(self) -> None:
        report, self._report = self._report, None
        if report is not None:
            await report.stop()

    async def close(self) -> None:
        """Stop watching."""
        self._cell.remove_listener(self._note_state)
        with contextlib.suppress(TimeoutError):  # the end of the session then deletes the report
            async with asyncio.timeout(TRY_S):
                await self._withdraw_report()


def _has_live_worker(workers: Collection[KnownWorker]) -> bool:
    """A draining worker counts, because its successor can only start when it has finished."""
    return any(worker.entry.is_draining or not worker.failure for worker in workers)


def _is_unreachable(worker: KnownWorker) -> bool:
    """Whether a worker has not responded for so long that it would have lost its entry if it were dead."""
    if not worker.failure or worker.has_declined or worker.entry.is_draining:
        return False
    return worker.failed_s >= worker.patience_s


def _describe(worker: KnownWorker) -> str:
    return f"{worker.label} at {worker.entry.address} {worker.failure}"
