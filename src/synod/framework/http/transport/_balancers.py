"""Creates a balancer for each registered service that a client calls, and keeps it up to date through `Discovery`."""

import asyncio

from synod.base import BadArguments, NoNode
from synod.client import Cell, Unavailable
from synod.client._internal import arguments
from synod.framework.balance import Balancer, View
from synod.framework.http.registry import SERVICES, service_path
from synod.framework.picking import PolicyChoice, make_balancer, now_micros

from ._discovery import Discovery


async def result_of_lookup[T](lookup: asyncio.Task[T]) -> T:
    """Wait for a task that other callers may wait for as well.

    Raises:
        Unavailable: `close` has cancelled it.
    """
    try:
        return await asyncio.shield(lookup)
    except asyncio.CancelledError:
        caller = asyncio.current_task()
        if caller is None or caller.cancelling() or not lookup.cancelled():
            raise
        raise Unavailable("the transport was closed; nothing was sent") from None


class ServiceBalancers:
    """One balancer for each registered service, created on the first request to that service."""

    def __init__(self, cell: Cell, policy: PolicyChoice, *, seed: int | None = None) -> None:
        make_balancer(policy)  # raises for a wrong name here, and not at the first request
        self._cell = arguments.asyncio_client(
            cell, "Transport", "DistributedSystem, which is for threads", only_reads=True
        )
        self._policy = policy
        self._seed = seed
        self._services: dict[str, tuple[Balancer, Discovery]] = {}
        self._names: dict[str, str] = {}  # from the requested name to the registered one, which may differ in case
        self._starting: dict[str, asyncio.Task[Balancer]] = {}

    def known(self, service: str) -> Balancer | None:
        """The balancer of a service if there is one already, and the service has instances."""
        found = self._services.get(self._names.get(service, service))
        return found[0] if found is not None and found[1].view.endpoints else None

    async def balancer(self, service: str) -> Balancer:
        """The balancer of a service, with its first view.

        Raises:
            UserError: the name is not valid for a service.
            Unavailable: the cell cannot be reached.
        """
        service_path(service)
        starting = self._starting.get(service)
        if starting is None:
            starting = self._starting[service] = asyncio.get_running_loop().create_task(self._start(service))
            starting.add_done_callback(lambda _done: self._starting.pop(service, None))
        return await result_of_lookup(starting)

    async def _start(self, service: str) -> Balancer:
        name = self._names[service] = await self._registered(service)
        found = self._services.get(name)
        if found is not None:
            return found[0]
        balancer = make_balancer(self._policy, seed=self._seed)

        def on_view(view: View) -> None:
            balancer.update(view, now_micros())

        discovery = Discovery(self._cell, name, on_view, statistics=balancer.statistics)
        await discovery.start()
        self._services[name] = (balancer, discovery)
        return balancer

    async def _registered(self, service: str) -> str:
        """The name under which the service is registered. Its case may differ, because URLs put hosts in lower case."""
        if await self._has_instances(service):
            return service
        try:
            names = await self._cell.children(SERVICES)
        except NoNode:
            return service
        for name in names:
            if name != service and name.casefold() == service.casefold() and await self._has_instances(name):
                return name
        return service

    async def _has_instances(self, service: str) -> bool:
        stat = await self._cell.exists(service_path(service))
        return stat is not None and stat.children_count > 0

    async def close(self) -> None:
        """Stop following the services."""
        for starting in tuple(self._starting.values()):
            starting.cancel()
        services, self._services = self._services, {}
        for _, discovery in services.values():
            await discovery.close()


def key_bytes(key: str | bytes) -> bytes:
    """The bytes that a key stands for.

    Raises:
        BadArguments: the key is neither str nor bytes.
    """
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        return key.encode("utf-8", "surrogatepass")
    raise BadArguments(f"a key must be str or bytes, got {type(key).__name__}")
