"""Count the Python calls that one request takes in the core of a cell: `python -m bench.calls`.

Three replicas in one process, whose disks and network take no time. A client of a follower sends the same request several times
in a row; the last one is counted, from its bytes until all three replicas are at rest. The count is exact and the same on every
machine, so it shows in seconds whether a change adds work to the way of a request; the time that the work takes is measured by
`python -m bench`.
"""

from __future__ import annotations

import random
import struct
import sys
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Final

from synod.base import MILLISECOND, SECOND, Configuration, Member, Micros, ReplicaId
from synod.core.replica import Ready, Replica, ReplicaOptions
from synod.core.storage import Identity, MemoryFileSystem, Store, StoreOptions, format_directory
from synod.core.tree import Tree
from synod.wire import OP_CREATE, OP_GET_DATA, OP_SET_DATA, ConnectRequest, encode_connect_request, framed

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


@contextmanager
def counted(calls: Counter[str]) -> Iterator[None]:
    """Count the calls of Python functions in the core, by file."""
    folders = tuple(f"{Path(sys.modules['synod'].__path__[0]) / package}/" for package in PACKAGES)
    assert all(Path(folder).is_dir() for folder in folders), "a package has moved"

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(folders):
            calls["/".join(frame.f_code.co_filename.split("/")[-2:])] += 1

    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(None)


def main() -> None:
    """Print a line for each kind of request, and the files of each with `--files`."""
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
    print(f"{'':18}{'calls':>7}{'files':>7}{'turns':>7}{'messages':>10}")
    for name, request in requests.items():
        cell.wait(SECOND)
        for _ in range(REPEATS):
            calls: Counter[str] = Counter()
            turns, sent = cell.turns, cell.sent
            with counted(calls):
                cell.ask(follower, framed(request))
        if any(cell.output[ERROR]):
            raise RuntimeError(f"the {name} failed")
        print(f"{name:18}{calls.total():7}{len(calls):7}{cell.turns - turns:7}{cell.sent - sent:10}")
        if "--files" in sys.argv:
            for file, count in calls.most_common():
                print(f"{count:12}  {file}")


if __name__ == "__main__":
    main()
