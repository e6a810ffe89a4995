"""A caller's list of the workers for one operation, and the load balancer that chooses among them.

The list combines two sources. The registry says which workers exist. The system's options give the balancing policy, and the
weights of the nodes. `Roster.refresh` applies the changes of both.

A worker is identified in two ways:

- Its *label* is what the program and operators call it. That is a node as the program has listed it, or `machine/process ID`.
- Its *name* is the name of its entry in the registry. That is the escaped label plus a suffix, which changes when the process restarts.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection
from typing import Final

from synod.formats.state import WorkerEntry, WorkerLoad
from synod.framework.balance import Endpoint, Pick, View
from synod.framework.balance._internal import AliasedView
from synod.framework.distributed_system.backends import SystemOptions
from synod.framework.distributed_system.workers.common import Registry
from synod.framework.http.peers import Broken, NotSent, PeerClient
from synod.framework.key_locks import TRY_S
from synod.framework.picking import make_balancer, now_micros

from ._known_worker import KnownWorker

_LOAD_PATH: Final = b"/load"


class Roster:
    """Keeps a `KnownWorker` for each entry of the registry that it accepts, and chooses a worker for each request.

    The owner must call `refresh` when the registry changes or `are_options_changed` is true, and `tick` every `TICK_S`.

    Args:
        operation: that its claims name; None for the paths that only single functions take.
        accepts: whether a worker belongs in the list.

    Attributes:
        by_name: the registered workers. The dict is replaced and never modified, so any thread may read it.
    """

    def __init__(
        self, registry: Registry, options: SystemOptions, operation: str | None, accepts: Callable[[WorkerEntry], bool]
    ) -> None:
        self.operation, self._accepts = operation, accepts
        self.by_name: dict[str, KnownWorker] = {}
        self._registry = registry
        self._seed = options.seed

        # The program can change the policy and the weights in `system.nodes` at any time. The values that the latest
        # `refresh` applied are kept to detect such a change.
        self._system_nodes = options.nodes
        self._applied_policy = self._system_nodes.policy
        self._applied_node_view = self._system_nodes.view  # the nodes with their weights
        self._balancer = make_balancer(self._applied_policy, seed=self._seed)

        # A worker that has left the registry stays here until its last connection ends, because a result may still arrive.
        self._departed: list[KnownWorker] = []

    # -- choosing a worker ----------------------------------------------------------------------------

    def all(self) -> Collection[KnownWorker]:
        """Return all registered workers, including those that are draining or have failed."""
        return self.by_name.values()

    def usable(self) -> list[KnownWorker]:
        """Return the workers that may be asked for a slot.

        A draining worker is never included. A worker with weight 0 is a standby: it is included only if no worker with a
        positive weight is healthy. Failed workers stay in the list, because a claim is how their recovery is noticed.
        """
        not_draining = [worker for worker in self.by_name.values() if not worker.entry.is_draining]
        without_standbys = [worker for worker in not_draining if worker.weight]
        has_healthy_worker = any(not worker.failure for worker in without_standbys)
        return without_standbys if has_healthy_worker else not_draining

    def pick(self, key: bytes | None, candidates: list[KnownWorker]) -> Pick:
        """Let the policy choose one of `candidates`, which must be registered workers."""
        # The balancer knows all workers, and takes the names of those that it must not choose.
        excluded_names = self.by_name.keys() - [worker.name for worker in candidates]
        return self._balancer.pick(now_micros(), key, excluded_names)

    # -- following the registry and the options -------------------------------------------------------

    def are_options_changed(self) -> bool:
        """Whether the program has changed the system's policy or weights since the last `refresh`."""
        nodes = self._system_nodes
        return self._applied_policy is not nodes.policy or self._applied_node_view is not nodes.view

    def refresh(self) -> None:
        """Update the workers and the balancer from the registry, and from the system's policy and weights."""
        if self._applied_policy is not self._system_nodes.policy:
            self._applied_policy = self._system_nodes.policy
            # Only the rule is replaced, so that the balancer keeps its counts of the requests in flight.
            self._balancer.rule = make_balancer(self._applied_policy, seed=self._seed).rule
        self._applied_node_view = self._system_nodes.view
        self._update_workers_from_registry()
        self._assign_weights()
        self._balancer.update(self._view_for_balancer(), now_micros())

    def _update_workers_from_registry(self) -> None:
        """Add the new workers, update the entries of known workers, and move the others to `_departed`."""
        registered: dict[str, KnownWorker] = {}
        for name, entry in self._registry.entries.items():
            if not self._accepts(entry):
                continue
            worker = self.by_name.get(name)
            # A node that runs inside this process keeps its name when it restarts. Only the entry's secret, which is
            # random for each start, reveals the restart.
            if worker is None or worker.entry.secret != entry.secret:
                worker = KnownWorker(name, entry, self.operation)
            worker.entry = entry
            if entry.is_draining:
                worker.stop_waiting()  # it will grant no more slots to the claims that wait there
            registered[name] = worker

        for name, worker in self.by_name.items():
            is_removed_or_replaced = registered.get(name) is not worker
            if is_removed_or_replaced:
                worker.note_departure()
                self._departed.append(worker)
        self.by_name = registered

    def _assign_weights(self) -> None:
        """Give each worker the weight of the node with the same label, or else the weight of its machine.

        A worker that matches no node gets the mean of the positive weights, so that it receives an average share.
        """
        # The `address` of a node is the text with which the program has listed it.
        weight_by_node = {node.address: node.weight for node in self._applied_node_view}
        positive_weights = [weight for weight in weight_by_node.values() if weight]
        mean_weight = sum(positive_weights) // len(positive_weights) if positive_weights else 1
        for worker in self.all():
            machine, _, _process_id = worker.label.rpartition("/")
            if worker.label in weight_by_node:
                worker.weight = weight_by_node[worker.label]
            elif machine in weight_by_node:
                worker.weight = weight_by_node[machine]
            else:
                worker.weight = mean_weight

    def _view_for_balancer(self) -> View:
        """Return the workers as the balancer's endpoints, with their labels as aliases.

        A policy that hashes keys to workers hashes the alias instead of the name. So a worker gets the same keys after a
        restart, although its name has changed.

        Several workers can have the same label: the old entry of a restarted worker remains for some seconds, and containers
        can share a host name. Only the newest of those workers gets the alias.
        """
        oldest_first = sorted(self.all(), key=lambda worker: (worker.entry.started_ms, worker.name))
        newest_name_by_label = {worker.label: worker.name for worker in oldest_first}  # the last one wins
        alias_by_name = {name: label for label, name in newest_name_by_label.items()}
        view = View.of(Endpoint(worker.name, worker.entry.address, worker.weight) for worker in oldest_first)
        return AliasedView(view.endpoints, aliases=alias_by_name)

    # -- connections ----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the timeouts of all connections, and forget the departed workers that have no connection left."""
        for worker in (*self.all(), *self._departed):
            worker.tick()
        self._departed = [worker for worker in self._departed if worker.has_connections]

    async def read_loads(self) -> None:
        """Update `running` of each worker: the number of handlers that it is running now, for this and all other callers."""
        async with contextlib.aclosing(PeerClient()) as client:
            await asyncio.gather(*(_read_load(client, worker) for worker in self.all()))

    def close(self) -> None:
        """Close the connections to all workers, including the departed ones."""
        for worker in (*self.all(), *self._departed):
            worker.close()


async def _read_load(client: PeerClient, worker: KnownWorker) -> None:
    """Ask one worker over HTTP, and set `worker.running`. It becomes None if no valid response arrives within `TRY_S`."""
    try:
        async with asyncio.timeout(TRY_S), await client.request(worker.peer, "GET", _LOAD_PATH) as response:
            worker.running = WorkerLoad.decode(await response.read()).running
    except NotSent, Broken, TimeoutError, ValueError:
        worker.running = None
