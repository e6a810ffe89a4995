"""Count the Python calls that one request takes in the core of a cell, and in a service: `python -m bench.calls`.

`_service_calls` has the method for a service. The core is three replicas in one process, whose disks and network take no time. A client of a follower sends the same request several times
in a row; the last one is counted, from its bytes until all three replicas are at rest. The count is exact and the same on every
machine, so it shows in seconds whether a change adds work to the way of a request; the time that the work takes is measured by
`python -m bench`.
"""

import argparse
import random
import struct
from collections import Counter, deque
from typing import Final

import uvloop

import synod
from synod.base import MILLISECOND, SECOND, Configuration, Member, Micros, ReplicaId
from synod.core.replica import Ready, Replica, ReplicaOptions
from synod.core.storage import Identity, MemoryFileSystem, Store, StoreOptions, format_directory
from synod.core.tree import Tree
from synod.wire import OP_CREATE, OP_GET_DATA, OP_SET_DATA, ConnectRequest, encode_connect_request, framed

from ._report import table
from ._service_calls import WRITES, calls_of, counted

PACKAGES: Final = ("base", "wire", "core/paxos", "core/tree", "core/replica")
REPEATS: Final = 3
CELL: Final = Configuration("c" * 32, tuple(Member(i, f"127.0.0.1:{i}") for i in (1, 2, 3)))
HOPS_MAX: Final = 10_000
ERROR: Final = slice(16, 20)
"""Of an answer: behind its length, xid and zxid."""


class Cell:
    """Three replicas that are handed each other's messages at once."""

    def __init__(self) -> None:
        self.now: Micros = SECOND
        self.turns = self.sent = 0
        self.output = b""
        self.replicas = {member.id: self._start(member.id) for member in CELL.members}
        self._messages: deque[tuple[ReplicaId, ReplicaId, bytes]] = deque()
        for one in self.replicas.values():
            for other in self.replicas.values():
                if one is not other:
                    one.peer_connected(one.check_hello(other.hello(one.id)), self.now)
        self.settle()

    def _start(self, id_: ReplicaId) -> Replica:
        disk = MemoryFileSystem()
        format_directory(disk, "/data", Identity(id_, 1, CELL, id_))
        options = StoreOptions(segment_bytes=1 << 20)
        store = Store.open(disk, "/data", cell_id=CELL.cell_id, replica_id=id_, options=options)
        return Replica(
            id=id_,
            configuration=CELL,
            disk=id_,
            options=ReplicaOptions(),
            recovered=store.recovered,
            tree=Tree(configuration=CELL.encode()),
            boot=store.boot,
            rng=random.Random(id_),
            draw_secret=bytes,
            now=self.now,
            wall_ms=0,
        )

    def settle(self) -> None:
        """Do what the replicas ask for until they are at rest."""
        for _ in range(HOPS_MAX):
            working = [replica for replica in self.replicas.values() if self._turn(replica)]
            while self._messages:
                sender, receiver, data = self._messages.popleft()
                self.replicas[receiver].step(sender, data, self.now)
                self._turn(self.replicas[receiver])
                working.append(self.replicas[receiver])
            if not working:
                return
        raise RuntimeError("the cell does not come to rest")

    def _turn(self, replica: Replica) -> bool:
        ready = replica.ready()
        self.turns += 1
        self._do(replica, ready)
        return bool(ready.more or ready.writes)

    def _do(self, replica: Replica, ready: Ready) -> None:
        for peer, data, _ in ready.messages:
            self._messages.append((replica.id, peer, data))
            self.sent += 1
        if ready.writes:
            replica.persisted(ready.writes[-1].id, self.now)
        for _, data in ready.client_output:
            self.output += data

    def wait(self, micros: Micros) -> None:
        """Let time pass."""
        until = self.now + micros
        while self.now < until:
            self.now = min(until, max(self.now + 1, min(r.next_deadline() for r in self.replicas.values())))
            for replica in self.replicas.values():
                if self.now >= replica.next_deadline():
                    replica.tick(self.now, self.now // MILLISECOND)
            self.settle()

    def ask(self, replica: Replica, data: bytes) -> None:
        """A client sends something, and gets its answer."""
        self.output = b""
        replica.client_data(1, data, self.now)
        self.settle()
        if not self.output:
            raise RuntimeError("the request was not answered")


def core_calls(*, by_function: bool) -> str:
    """Return a table with a line for each kind of request; with `by_function`, print the calls of each function."""
    cell = Cell()
    cell.wait(3 * SECOND)
    follower = next(replica for replica in cell.replicas.values() if replica.paxos.role == "follower")
    follower.client_opened(1, cell.now)
    cell.ask(follower, framed(encode_connect_request(ConnectRequest(0, 30_000, 0, bytes(16)))))
    path = framed(b"/a")
    acl = struct.pack(">ii", 1, 31) + framed(b"world") + framed(b"anyone")
    cell.ask(follower, framed(struct.pack(">ii", 1, OP_CREATE) + path + framed(b"0") + acl + bytes(4)))
    requests = {
        "write": struct.pack(">ii", 1, OP_SET_DATA) + path + framed(b"1") + struct.pack(">i", -1),
        "linearizable read": struct.pack(">ii", 1, OP_GET_DATA) + path + b"\0",
    }
    rows = []
    for name, request in requests.items():
        cell.wait(SECOND)
        for _ in range(REPEATS):
            turns, sent = cell.turns, cell.sent
            with counted(PACKAGES) as calls:
                cell.ask(follower, framed(request))
        if any(cell.output[ERROR]):
            raise RuntimeError(f"the {name} failed")
        rows.append((name, f"{calls.total()}", f"{cell.turns - turns}", f"{cell.sent - sent}"))
        if by_function:
            _print_functions(name, calls)
    return table(("Request to a follower", "Calls in the three cores", "Turns", "Messages"), rows)


def service_calls(*, by_function: bool) -> str:
    """Return a table with a line for each kind of write to a service."""
    rows = []
    with synod.local() as cell:
        for write in WRITES:
            calls = uvloop.run(calls_of(write, cell.hosts))
            rows.append((write.title, f"{calls.service.total()}", f"{calls.run.total()}"))
            if by_function:
                _print_functions(write.title, calls.service + calls.run)
    return table(("Write to a `Service`", "Calls", "More under `synod run`"), rows)


def _print_functions(title: str, calls: Counter[str]) -> None:
    print(title, *(f"{count:8}  {function}" for function, count in calls.items()), sep="\n", end="\n\n")


def main() -> None:
    """Parse the options, count, and print the tables."""
    parser = argparse.ArgumentParser(prog="python -m bench.calls", description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--functions", action="store_true", help="also list the functions, in the order of their first call"
    )
    options = parser.parse_args()
    tables = [calls(by_function=options.functions) for calls in (core_calls, service_calls)]
    print(*tables, sep="\n\n")


if __name__ == "__main__":
    main()
