"""Chooses the address that an instance or a worker publishes with its internal port."""

import asyncio

from synod.client import Cell
from synod.client._internal import is_simulated, parse_hosts
from synod.runtime.own_address import LOOPBACK, means_loopback, published_address


async def own_address(cell: Cell, chosen: str) -> str:
    """Return the address at which other instances reach this one. `chosen` is the host that the user has set, if any."""
    if is_simulated() or cell.is_in_process:
        return chosen or LOOPBACK
    replicas = [replica.host for replica in (*parse_hosts(cell.session.address), *cell.hosts)]
    if chosen and all(map(means_loopback, (chosen, *replicas))):
        return chosen
    return await asyncio.to_thread(published_address, chosen, replicas)
