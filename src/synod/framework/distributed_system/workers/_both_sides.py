"""What a system with `handler=` has while it is open: the means to call the namespace's workers, and its own workers."""

import asyncio
import contextlib
import dataclasses
from typing import Final

from synod.base import hook
from synod.client._internal import require_accepted
from synod.formats.state import Layout
from synod.framework.distributed_system.backends import Backend, SystemOptions
from synod.framework.distributed_system.nodes import Node, NodeTable, WorkerNode
from synod.framework.distributed_system.requests import RequestDeadline, RequestOutcome

from .calling import Call, KnownWorker, Pools, Sender, prepare_call, typed_outcome
from .common import Registry
from .serving import OwnWorkers

_NO_SPAN: Final = contextlib.nullcontext()


class Workers:
    """Its coroutines run on the system's event loop. Any thread may call its other methods.

    Attributes:
        own: the workers of this process. A process that only calls never starts them.
    """

    def __init__(self, options: SystemOptions, backend: Backend) -> None:
        assert backend.cell is not None
        assert backend.locks is not None
        self._backend, self._locks = backend, backend.locks
        self._registry = Registry(backend.cell, options.namespace, Layout(options.state_name))
        self._pools = Pools(self._registry, options)
        self._sender = Sender(self._pools)
        self._registry.on_change = self._pools.refresh
        is_alone = not backend.has_other_processes or backend.cell.is_in_process  # so no worker is starting elsewhere
        self._knows_all_operations = is_alone and options.handlers is not None and bool(options.handlers.operations)
        self.own = OwnWorkers(self._registry, backend, options.handlers, options.version)

    async def open(self, closing: contextlib.AsyncExitStack) -> None:
        """Find the workers."""
        closing.push_async_callback(self._registry.directory.stop)
        closing.push_async_callback(self._pools.close)
        await self._registry.directory.start()

    # -- requests -------------------------------------------------------------------------------------

    def span(self) -> contextlib.AbstractContextManager[object]:
        """Return the OpenTelemetry span that surrounds `prepare` and `send`."""
        if hook.sink is None:
            return _NO_SPAN
        return hook.sink.client_span("process_request", {"namespace": self._registry.namespace})

    def prepare(
        self,
        request: object,
        deadline: RequestDeadline,
        lock_wait_s: float,
        *,
        idempotent: bool | None,
        returns: object,
    ) -> Call | RequestOutcome:
        """Check and encode a request in its caller's own thread or task. See `prepare_call`."""
        self._backend.check_majority()
        return prepare_call(request, self._locks, deadline, lock_wait_s, idempotent=idempotent, returns=returns)

    async def send(self, call: Call | RequestOutcome) -> RequestOutcome:
        """Send what `prepare` has returned."""
        if isinstance(call, RequestOutcome):
            return call
        # The workers would accept a removed user until its session has timed out.
        await require_accepted(self._registry.cell, "the request was not applied")
        if self._knows_all_operations:
            await self._pools.require_known(call.head.path)
        return await self._sender.send(call)

    def typed_outcome(self, request: object, call: Call | RequestOutcome, outcome: RequestOutcome) -> RequestOutcome:
        """Finish a request that has `returns`, in its caller's own thread or task. See `typed_outcome`."""
        return typed_outcome(getattr(request, "key", ""), call, outcome)

    # -- `system.nodes` -------------------------------------------------------------------------------

    async def read_nodes(self) -> NodeTable:
        """Ask the workers for their load, and the replicas for their roles."""
        if self._pools.everyone.are_options_changed():
            self._pools.everyone.refresh()
        listed, _ = await asyncio.gather(self._backend.read_nodes(), self._pools.everyone.read_loads())
        return self.shown(listed)

    def shown(self, listed: NodeTable) -> NodeTable:
        """Return a row for each worker, and for each replica whose name no worker has."""
        nodes = {node.name: node for node in listed}
        workers = list(self._pools.everyone.all())
        failing = self._pools.avoided()
        if not self._backend.has_other_processes:  # the entry of a stopped node remains while there is no majority
            workers = [worker for worker in workers if worker.label in self.own]
        rows = [self._row_of(worker, nodes, is_failing=worker.name in failing) for worker in workers]
        if self._backend.has_replicas:
            for name in nodes.keys() - {row.name for row in rows}:
                row = WorkerNode(**dataclasses.asdict(nodes[name]))
                rows.append(dataclasses.replace(row, requests=self._sender.requests[name]))
        positions = {name: position for position, name in enumerate(nodes)}
        return NodeTable(sorted(rows, key=lambda row: (positions.get(row.name, len(positions)), row.name)))

    def _row_of(self, worker: KnownWorker, nodes: dict[str, Node], *, is_failing: bool) -> WorkerNode:
        replica = nodes.get(worker.label)
        machine = replica or nodes.get(worker.label.rpartition("/")[0])
        return WorkerNode(
            name=worker.label,
            state="stopped" if worker.entry.is_draining else "failing" if is_failing else "up",
            weight=worker.weight if machine is None else machine.weight,
            requests=self._sender.requests[worker.label],
            role=None if replica is None else replica.role,
            applied=None if replica is None else replica.applied,
            running=worker.running,
            concurrency=worker.entry.concurrency,
        )
