"""Chooses the backend of a system, by the table in `replicas._placement`."""

from synod.client._internal import is_at_edge
from synod.framework.distributed_system.replicas import place

from ._backend import Backend
from ._options import SystemOptions
lazy from ._configured import ConfiguredBackend
lazy from ._edge import EdgeBackend
lazy from ._in_process import InProcessBackend
lazy from ._machines import MachineBackend


def choose_backend(options: SystemOptions) -> Backend:
    """Return a backend that is not open yet.

    Raises:
        UserError: the arguments and the environment contradict each other.
    """
    placement = place(options.nodes.names, options.cell, join=options.join, data_dir=options.data_dir)
    if placement == "process":
        return InProcessBackend(options)
    if placement == "machines":
        return MachineBackend(options)
    if options.cell is None and options.nodes.names and is_at_edge():
        return EdgeBackend(options)
    return ConfiguredBackend(options)
