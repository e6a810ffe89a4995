"""Simulated TCP connections between clients and replicas: bytes arrive in order until the connection breaks.

While a client is partitioned from a machine, everything that either sends is lost, and neither is notified. A connection that lost
data breaks when the partition ends.
"""

from typing import Protocol

from synod.base import Micros

lazy from ._machine import Machine
lazy from ._world import World


class Endpoint(Protocol):
    """A client's end of its connection."""

    id: int
    conn: int
    machine: int
    paused_until: Micros

    def receive(self, data: bytes) -> None:
        """Take bytes of the replica."""

    def lost(self) -> None:
        """Learn that the connection is gone."""


class ClientLinks:
    """All connections between clients and replicas in one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.cuts: dict[tuple[int, int], Micros] = {}
        """Until when nothing passes between a client and a machine."""
        self._clients: dict[tuple[int, int], Endpoint] = {}  # by machine and connection
        self._last = 0
        self._held: dict[tuple[int, int], list[bytes]] = {}  # received by a client that is paused
        self._swallowed: dict[tuple[int, int, int], int] = {}  # (client, machine, connection): the machine's life
        self._order_of: dict[tuple[str, int], Micros] = {}

    def open(self, client: Endpoint, machine_id: int) -> int:
        """Connect a client to a machine; returns the number of the connection."""
        machine = self._world.machines[machine_id]
        self._last += 1
        self._clients[machine_id, self._last] = client
        if machine.replica is not None:
            machine.replica.client_opened(self._last, machine.now())
        return self._last

    def machine_stopped(self, machine: Machine) -> None:
        """Break the connections of a process that is gone."""
        for id_, conn in list(self._clients):
            if id_ == machine.id:
                self._world.after(self._world.chance.randrange(100, 5_000), "hung_up", id_, conn)

    # -- cuts ------------------------------------------------------------------------------------------------

    def cut(self, client: int, machine: int, length: Micros) -> None:
        """Let nothing pass between a client and a machine for a while. Neither of them is told."""
        until = max(self.cuts.get((client, machine), 0), self._world.now + length)
        self.cuts[client, machine] = until
        self._world.at(until, "client_heal", client, machine)

    def heal_all(self) -> None:
        """End all cuts."""
        for client, machine in list(self.cuts):
            self.cuts[client, machine] = self._world.now
            self.on_heal(client, machine)

    def on_heal(self, client: int, machine: int) -> None:
        """End a cut that is over: connections that have lost something break now."""
        now = self._world.now
        if self.cuts.get((client, machine), 0) > now:
            return
        self.cuts.pop((client, machine), None)
        for swallowed in [key for key in self._swallowed if key[:2] == (client, machine)]:
            life, conn = self._swallowed.pop(swallowed), swallowed[2]
            self._world.at(now, "hung_up", machine, conn)
            self._world.at(now, "conn_gone", machine, life, conn)

    def _swallows(self, client: Endpoint, machine: Machine, conn: int) -> bool:
        """Whether what is sent between them is lost: on a connection, from the first loss on."""
        key = (client.id, machine.id, conn)
        if key in self._swallowed:
            return True
        if (client.id, machine.id) not in self.cuts:
            return False
        self._swallowed[key] = machine.life
        self._world.count("client's message cut")
        return True

    # -- from a client to its replica ------------------------------------------------------------------------

    def to_replica(self, client: Endpoint, data: bytes) -> None:
        """Send bytes to the replica."""
        if client.conn and not self._swallows(client, self._world.machines[client.machine], client.conn):
            machine = self._world.machines[client.machine]
            when = self._order(("up", client.conn))
            self._world.at(when, "bytes_up", client.machine, machine.life, client.conn, data)

    def hang_up(self, client: Endpoint) -> None:
        """Close the connection from the client's end."""
        machine = self._world.machines[client.machine]
        self._clients.pop((client.machine, client.conn), None)
        if not self._swallows(client, machine, client.conn):
            when = self._order(("up", client.conn))
            self._world.at(when, "conn_gone", client.machine, machine.life, client.conn)

    def on_bytes_up(self, machine_id: int, life: int, conn: int, data: bytes) -> None:
        """Bytes arrive at a replica."""
        if (machine_id, conn) not in self._clients:
            return
        machine = self._awake("bytes_up", machine_id, life, conn, data)
        if machine is not None and machine.replica is not None:
            if conn in machine.replica.frontend.read_only_sessions.local:
                machine.notice_sleep()
            machine.replica.client_data(conn, data, machine.now())
            machine.drain()

    def on_conn_gone(self, machine_id: int, life: int, conn: int) -> None:
        """A replica learns that a connection is closed."""
        machine = self._awake("conn_gone", machine_id, life, conn)
        if machine is not None and machine.replica is not None:
            machine.replica.client_closed(conn, machine.now())
            machine.drain()

    def _awake(self, kind: str, machine_id: int, life: int, *rest: object) -> Machine | None:
        """The machine of an event, if the process still runs. While it is paused, the event waits for the end of that."""
        machine = self._world.machines[machine_id]
        if machine.life != life or machine.replica is None:
            return None
        if not machine.running:
            self._world.at(machine.paused_until + 1, kind, machine_id, life, *rest)
            return None
        return machine

    # -- from a replica to its client ------------------------------------------------------------------------

    def to_client(self, machine: Machine, conn: int, data: bytes) -> None:
        """Send bytes to the client. In some worlds the socket is full now and then."""
        world = self._world
        client = self._clients.get((machine.id, conn))
        if client is None or not self._swallows(client, machine, conn):
            world.at(self._order(("down", conn)), "bytes_down", machine.id, conn, data)
        narrow = 0.0 if world.quiet else world.plan.narrow
        if narrow and world.chance.random() < narrow and machine.replica is not None:
            world.count("socket full")
            machine.replica.client_flow(conn, True, machine.now())
            world.after(world.chance.randrange(100, 500_000), "drained", machine.id, machine.life, conn)

    def close(self, machine: Machine, conn: int) -> None:
        """Close the connection from the replica's end, after what it had sent."""
        client = self._clients.get((machine.id, conn))
        if client is None or not self._swallows(client, machine, conn):
            self._world.at(self._order(("down", conn)), "hung_up", machine.id, conn)
        self._world.after(1, "conn_gone", machine.id, machine.life, conn)

    def on_drained(self, machine_id: int, life: int, conn: int) -> None:
        """A socket that was full has buffer space again."""
        machine = self._awake("drained", machine_id, life, conn)
        if machine is not None and machine.replica is not None:
            machine.replica.client_flow(conn, False, machine.now())
            machine.drain()

    def on_bytes_down(self, machine_id: int, conn: int, data: bytes) -> None:
        """Bytes arrive at a client. While it is paused they are held, and `data` is empty when the pause ends."""
        client = self._clients.get((machine_id, conn))
        if client is None or client.conn != conn:
            return
        now = self._world.now
        held = self._held.setdefault((machine_id, conn), [])
        if data:
            held.append(data)
        if now < client.paused_until:
            if data:
                self._world.at(client.paused_until + 1, "bytes_down", machine_id, conn, b"")
            return
        while held and now >= client.paused_until and client.conn == conn:
            client.receive(held.pop(0))  # in order, also when a pause was cut short

    def on_hung_up(self, machine_id: int, conn: int) -> None:
        """A client learns that its connection is closed."""
        client = self._clients.pop((machine_id, conn), None)
        self._held.pop((machine_id, conn), None)
        if client is not None and client.conn == conn:
            client.lost()

    def _order(self, key: tuple[str, int]) -> Micros:
        """When something that is sent now arrives: after all that was sent before it in the same direction."""
        world = self._world
        when = max(self._order_of.get(key, 0) + 1, world.now + world.network.delay() // 2)
        self._order_of[key] = when
        return when
