"""Decides which commands of the runtime API bring one HAProxy process in step with the machines. It does no I/O.

    a machine                            its server in HAProxy
    -----------------------------------  ---------------------------------------------------
    joins                                is a spare one, which gets its address
    changes its weight, or is drained    gets that weight
    leaves the list                      gets weight 0, and is spare after its last request
    is silent for `SILENT_S`             has its connections closed

Unlike a reload, these commands keep the health of the machines and the counts of their connections.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from ._config import BACKENDS, SPARE_SERVERS
from ._machines import Address, Machines

_log: Final = logging.getLogger("synod.proxy")

SILENT_S: Final = 10.0
"""Twice the time of TCP keepalive, which goes first because HAProxy retries the requests that it ends. Keepalive misses a
connection with unacknowledged data, such as an upload, and a frozen machine whose kernel still responds."""


class ServerStatus(NamedTuple):
    """What HAProxy reports of a server.

    Attributes:
        requests: in flight, with streams and WebSockets.
        is_up: whether it passes its health check.
        check: the result of the last check, such as `L7OK`, `L4CON` (no connection) or `L4TOUT` (connect timeout).
        http_status: of the last check; empty without a response.
    """

    requests: int
    is_up: bool
    check: str
    http_status: str = ""


@dataclass
class _Server:
    name: str
    weight: int
    silent_since_s: float | None = None

    def commands_to_set(self, setting: str) -> list[str]:
        return [f"set server {backend}/{self.name} {setting}" for backend in BACKENDS]


class Backend:
    """The servers of an HAProxy process that was started with `machines`."""

    def __init__(self, machines: Machines) -> None:
        self._spare = [f"machine{number + 1}" for number in range(len(machines.weights) + SPARE_SERVERS)]
        self._servers = {address: _Server(self._spare.pop(0), weight) for address, weight in machines.weights.items()}
        self._stores_responses = machines.stores_responses
        self._mount_path = machines.mount_path

    def can_follow(self, machines: Machines) -> bool:
        """Return whether commands are enough. Otherwise, these machines need a new process."""
        added = machines.weights.keys() - self._servers.keys()
        return len(added) <= len(self._spare) and machines.mount_path == self._mount_path

    def by_address(self, statuses: Mapping[str, ServerStatus]) -> dict[Address, ServerStatus]:
        """Return the statuses of the servers that have a weight."""
        return {address: statuses[server.name] for address, server in self._servers.items() if server.weight}

    def follow(self, machines: Machines, statuses: Mapping[str, ServerStatus], now_s: float) -> list[str]:
        """Return the commands to run, in order. They count as done."""
        commands = []
        if machines.stores_responses != self._stores_responses:
            self._stores_responses = machines.stores_responses
            commands.append(f"experimental-mode on; set var proc.stores_responses int({machines.stores_responses:d})")
        commands += self._close_silent(machines, statuses, now_s)
        commands += self._release_departed(machines, statuses)
        commands += self._add_new(machines)
        return commands + self._set_weights(machines)

    def _close_silent(self, machines: Machines, statuses: Mapping[str, ServerStatus], now_s: float) -> list[str]:
        commands = []
        for address, server in self._servers.items():
            status = statuses[server.name]
            # A machine that accepts connections and keeps its session in the cell is only busy.
            if status.check == "L4TOUT" or (status.check == "L7TOUT" and address not in machines.weights):
                if server.silent_since_s is None:
                    server.silent_since_s = now_s
                if status.requests and now_s - server.silent_since_s >= SILENT_S:
                    _log.warning("%s does not respond; closing its connections (%d)", address, status.requests)
                    commands += [f"shutdown sessions server {backend}/{server.name}" for backend in BACKENDS]
            elif status.check != "L4CON":  # "no route to host" alternates with timeouts
                server.silent_since_s = None
        return commands

    def _release_departed(self, machines: Machines, statuses: Mapping[str, ServerStatus]) -> list[str]:
        commands = []
        for address, server in list(self._servers.items()):
            if address not in machines.weights and not server.weight and not statuses[server.name].requests:
                commands += server.commands_to_set("state maint")
                self._spare.append(self._servers.pop(address).name)
        return commands

    def _add_new(self, machines: Machines) -> list[str]:
        commands = []
        for address in machines.weights:
            if address not in self._servers and self._spare:
                server = self._servers[address] = _Server(self._spare.pop(0), 0)
                commands += server.commands_to_set(f"addr {address.ip} port {address.port}")
                commands += server.commands_to_set("state ready")
        return commands

    def _set_weights(self, machines: Machines) -> list[str]:
        """Set the largest weights first, so that some machine has a weight at every moment."""
        commands = []
        wanted = [(machines.weights.get(address, 0), server) for address, server in self._servers.items()]
        for weight, server in sorted(wanted, key=lambda pair: -pair[0]):
            if weight != server.weight:
                server.weight = weight
                commands += server.commands_to_set(f"weight {weight}")
        return commands
