"""Changes a system's nodes, their weights and its policy while requests run."""

from functools import partial
from typing import Final

from synod.base import UserError
from synod.client._internal import waiting
from synod.framework.picking import PolicyChoice

from .nodes import Handler, Node, as_listed, named
lazy from ._system_connection import SystemConnection

NODES_ARE_READ_ONLY: Final = "system.nodes cannot be assigned. Call system.add_node(node) or system.remove_node(node)."


async def add_node(system: SystemConnection, node: Handler | str | int, weight: float | None) -> None:
    """Add a node. The change continues if the caller is canceled, so that the list and the cell stay the same."""
    _check_changeable(system)
    await waiting.shielded(_add_node(system, named(node), weight))


async def _add_node(system: SystemConnection, node: Handler | str, weight: float | None) -> None:
    add = partial(system.nodes.change, partial(system.nodes.added, node, weight))
    async with system.changing_nodes:
        _check_changeable(system)
        add(only_check=True)
        system.options.check_new_node(node)
        await system.backend.add_node(str(node), add)


async def remove_node(system: SystemConnection, node: Node | Handler | str | int) -> None:
    """Remove a node. The change continues if the caller is canceled."""
    _check_changeable(system)
    await waiting.shielded(_remove_node(system, as_listed(node)))


async def _remove_node(system: SystemConnection, node: Handler | str) -> None:
    remove = partial(system.nodes.change, partial(system.nodes.removed, node))
    async with system.changing_nodes:
        _check_changeable(system)
        remove(only_check=True)
        await system.backend.remove_node(str(node), remove)


def set_weight(system: SystemConnection, node: Node | Handler | str | int, weight: float) -> None:
    """Set the weight of a node. Any thread may call this."""
    _check_listed(system)
    system.nodes.change(partial(system.nodes.weighted, as_listed(node), weight))


def set_policy(system: SystemConnection, policy: PolicyChoice) -> None:
    """Replace the policy. Any thread may call this."""
    system.check_process()
    if system.options.owned:
        raise UserError(
            "the policy of a system with owned=True cannot change. Create a system with the `policy` argument."
        )
    system.nodes.set_policy(policy)


def _check_listed(system: SystemConnection) -> None:
    system.check_process()
    if service := system.options.service:
        raise UserError(
            f"the nodes are the registered instances of {service}, which set their own weights. Start or stop an "
            "instance to add or remove a node."
        )


def _check_changeable(system: SystemConnection) -> None:
    _check_listed(system)
    system.check_loop()
    system.backend.check_changeable()
