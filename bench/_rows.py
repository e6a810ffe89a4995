"""The rows of the table, and the measurement of one row on one system.

`64:1` is 64 connections with one request in flight on each. Keys and values are the same for all systems.

*Linearizable* reads are the cell's default. ZooKeeper then does `sync` and the read, and etcd its linearizable read. *Local*
reads are ZooKeeper's own guarantee (`reads = "sequential"`), and etcd's serializable read. Writes are the same with both settings.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from operator import add

from ._etcd import EtcdClient
from ._load import Client, Measured, drive
from ._proc import servers_cpu_s
from ._zookeeper import ZooKeeperClient
from .peers import Etcd, Peer, SynodCell

VALUE_BYTES = 100
LOCAL_READS = "sequential"


@dataclass(frozen=True)
class Row:
    """One line of the table.

    Args:
        title: in the table.
        mode: the operation of the clients.
        connections: in total, spread over all servers.
        pipe: requests in flight on each connection.
        value_bytes: size of written values.
        reads: the cell's setting `reads` for this row.
    """

    title: str
    mode: str
    connections: int
    pipe: int
    value_bytes: int = VALUE_BYTES
    reads: str = "linearizable"

    @property
    def has_floor(self) -> bool:
        """Whether the row is measured on `_floor` as well."""
        known = ("write", "read", "mixed", "create delete", "multi")
        return self.mode in known and self.value_bytes == VALUE_BYTES


ROWS = (
    Row("write 1:1", "write", 1, 1),
    Row("write 64:1", "write", 64, 1),
    Row("write 16:32", "write", 16, 32),
    Row("read, linearizable 1:1", "read linearizable", 1, 1),
    Row("read, linearizable 64:1", "read linearizable", 64, 1),
    Row("read, linearizable 16:32", "read linearizable", 16, 32),
    Row("read, local 1:1", "read", 1, 1, reads=LOCAL_READS),
    Row("read, local 64:1", "read", 64, 1, reads=LOCAL_READS),
    Row("read, local 16:32", "read", 16, 32, reads=LOCAL_READS),
    Row("mixed, 90 % local reads 64:1", "mixed", 64, 1, reads=LOCAL_READS),
    Row("create and delete, ephemeral 64:1", "create delete", 64, 1),
    Row("transaction of 10 writes 16:1", "multi", 16, 1),
    Row("write of 10 KB 64:1", "write", 64, 1, 10_000),
    Row("lock cycles 16:1", "lock", 16, 1),
)


@contextlib.contextmanager
def clients_of(system: Peer, row: Row, first: int = 0) -> Iterator[list[Client]]:
    """Connect clients, and create their znodes. They use the servers in turn, starting with number `first`."""
    clients: list[Client] = []
    value = b"x" * row.value_bytes
    # Reads of synod are linearizable by configuration; clients of ZooKeeper must call sync first.
    mode = "read" if row.mode == "read linearizable" and isinstance(system, SynodCell) else row.mode
    try:
        for index in range(row.connections):
            port = system.ports[(first + index) % len(system.ports)]
            if isinstance(system, Etcd):
                client: Client = EtcdClient(port, index, value, mode, system.tls)
            else:
                client = ZooKeeperClient(port, index, value, mode, system.tls)
            clients.append(client)
            client.prepare()
        yield clients
    finally:
        for client in clients:
            client.close()


def measure(system: Peer, row: Row, *, warm_s: float, measure_s: float) -> Measured:
    """Measure one row on one running system.

    A single connection is measured at each server in turn, because a write through the leader has fewer hops.
    """
    places = len(system.ports) if row.connections == 1 else 1
    runs = []
    for first in range(places):
        with clients_of(system, row, first) as clients:
            runs.append(drive(clients, row.pipe, warm_s, measure_s / places, cost=lambda: servers_cpu_s(system)))
    return reduce(add, runs).measured()
