"""How long requests wait if no worker of their operation responds, and what their callers are told.

A worker is *failing* if this caller's latest claim on one of its slots has failed. `KnownWorker.failure` then holds the reason, and
is otherwise empty. Either the worker did not respond, or it *declined* the claim, which shows that the network works.

An *outage* is a time in which no registered worker is healthy or draining. Requests wait through a short outage, such as an
election or a restart. The time limit counts from the start of the outage and not of the request. Otherwise each request of a
batch would wait for the whole limit, and the batch could take hours to fail.
A call's own `timeout` can raise that limit, as for workers that load a model first.
"""

from collections.abc import Collection
from typing import Final

from synod.client._internal import State, silence_of
from synod.framework.distributed_system.workers.common import TICK_S, Registry

from ._known_worker import NETWORK_ADVICE, KnownWorker

_OUTAGE_WAIT_S_MIN: Final = 15.0
"""Requests wait at least this long in an outage. It is enough for an election, a restart or the expiry of a default session."""


class Outage:
    """Tracks whether one caller can reach the workers of one pool. The methods take those that are currently registered.

    Attributes:
        seconds: how long the current outage has lasted; 0 without one.
    """

    def __init__(self, registry: Registry, operation: str | None) -> None:
        self._registry, self._cell, self._operation = registry, registry.cell, operation
        self.seconds = 0.0
        self._cell.add_listener(self._on_cell_state)

    def close(self) -> None:
        """Stop following the cell's state."""
        self._cell.remove_listener(self._on_cell_state)

    # -- how long requests wait -----------------------------------------------------------------------

    def tick(self, workers: Collection[KnownWorker]) -> None:
        """Measure the duration of an outage. Call this every `TICK_S`."""
        if _has_live_worker(workers):
            self.seconds = 0.0
        else:
            self.seconds += TICK_S

    def restart(self) -> None:
        """Count the outage from zero, so that requests wait again. Call this when workers are about to return."""
        self.seconds = 0.0

    def _on_cell_state(self, state: State) -> None:
        if state == "connected":  # if the cell was down, the workers need time to reconnect too
            self.restart()

    def is_hopeless(self, workers: Collection[KnownWorker]) -> bool:
        """Whether an outage has lasted so long that requests should fail instead of waiting."""
        if self.seconds < _OUTAGE_WAIT_S_MIN or _has_live_worker(workers):
            return False
        # A failing worker that is still registered may only be paused. So requests also wait for each worker's
        # `patience_s`, the time after which its session must have expired if it is dead.
        return all(self.seconds >= worker.patience_s for worker in workers)

    # -- what the program is told ---------------------------------------------------------------------

    def obstacle(self, workers: Collection[KnownWorker], path: str | None) -> str:
        """Explain why a request has no slot. The text completes a message such as "the request was not applied, because"."""
        namespace = f"the namespace {self._registry.namespace!r}"
        if self._operation is not None and workers:
            namespace = f"the operation {self._operation!r} in {namespace}"
        serving = [worker for worker in workers if not worker.entry.is_draining]  # the others are stopping
        if self._cell.refusal:  # the cell has rejected this client's credentials
            return f"{silence_of(self._cell)}. Give the program a valid file from `synod user`."
        if any(not worker.failure for worker in serving):
            return f"all workers of {namespace} are busy."
        if self._cell.state != "connected":
            return f"this process cannot reach the cell, which the workers of {namespace} need too. Run `synod doctor`."
        if not workers and self._registry.operations():
            return self._registry.lacks(path)
        if not workers:
            return (
                f"no worker is running in {namespace}. Start a process that passes a function as `handler`, with this "
                "namespace."
            )
        if not serving:
            return f"all workers of {namespace} are stopping."
        failing = serving[0]  # all of them are failing, so any one is an example
        explanation = f"no worker of {namespace} takes requests. For example, {failing.describe_failure()}."
        if failing.has_declined:  # it has responded, so the network is not the problem
            return explanation
        return f"{explanation} {NETWORK_ADVICE}"


def _has_live_worker(workers: Collection[KnownWorker]) -> bool:
    """Whether any worker is healthy or draining, which means that there is no outage.

    A draining worker takes no new requests. It counts nevertheless, because its replacement can only start when the
    drain has finished, and requests should wait for that replacement.
    """
    return any(worker.entry.is_draining or not worker.failure for worker in workers)
