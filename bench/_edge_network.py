"""A cell of three `--join` machines and its edge sites, as real processes in network namespaces. It needs root.

    cell --- veth --- router --- `Wire` --- site

The router translates the addresses of all sites (NAT), and the cell has no route to them. Unlike `_links`, a `Wire` carries
IP packets, so TCP itself meets the delay and the loss, and its acknowledgments and keepalives are counted.
"""

import contextlib
import ctypes
import fcntl
import json
import os
import random
import select
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final

from synod.certs import Secret

from ._proc import descendants

PATIENCE_S: Final = 300.0
VOTERS: Final = [f"192.0.2.1:{port}" for port in (3000, 3010, 3020)]
SYNOD: Final = (sys.executable, "-m", "synod")

_POLL_S: Final = 0.1
_CLONE_NEWNET: Final = 0x40000000
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001
_NAT: Final = """nft 'add table ip t; add chain ip t out { type nat hook postrouting priority 100; }
    add rule ip t out oifname wan snat to 192.0.2.2'"""


def _libc(name: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name} failed")


class Namespace:
    """An anonymous network namespace, which disappears with its descriptor and its processes."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        with self._returning():
            _libc("unshare", _CLONE_NEWNET)
            self.descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, self.descriptor)
        self.shell("ip link set lo up")

    @staticmethod
    @contextlib.contextmanager
    def _returning() -> Iterator[None]:
        with Path("/proc/thread-self/ns/net").open("rb") as before:
            try:
                yield
            finally:
                _libc("setns", before.fileno(), _CLONE_NEWNET)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Put the sockets and the children that this thread creates into the namespace."""
        with self._returning():
            _libc("setns", self.descriptor, _CLONE_NEWNET)
            yield

    def shell(self, script: str) -> None:
        with self.entered():
            subprocess.run(["sh", "-ec", script], check=True)

    def tunnel(self, name: str, address: str) -> int:
        """Create a network device, and return the descriptor that reads and writes its packets."""
        with self.entered():
            descriptor = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH", name.encode(), _IFF_TUN_NO_PI))
        self.shell(f"ip addr add {address}/24 dev {name}; ip link set {name} up")
        return descriptor


class Wire:
    """Carries packets between two devices, in a thread. Its attributes may be changed at any time.

    Attributes:
        round_trip_s: half of it delays each packet.
        loss: the share of packets that are dropped, in each direction. 1 cuts the link.
        carried_bytes: the size of the IP packets in both directions.
        lost: the number of dropped packets.
    """

    def __init__(self, one: int, other: int) -> None:
        self.round_trip_s = self.loss = 0.0
        self.carried_bytes = self.lost = 0
        self._far_end = {one: other, other: one}
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="wire", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        for end in self._far_end:
            os.close(end)

    def _run(self) -> None:
        under_way: deque[tuple[float, int, bytes]] = deque()
        chance = random.Random(1)
        while not self._is_closed:
            wait_s = max(0.0, under_way[0][0] - time.monotonic()) if under_way else _POLL_S
            for end in select.select(list(self._far_end), [], [], wait_s)[0]:
                packet = os.read(end, 1 << 16)
                if chance.random() < self.loss:
                    self.lost += 1
                else:
                    self.carried_bytes += len(packet)
                    under_way.append((time.monotonic() + self.round_trip_s / 2, self._far_end[end], packet))
            while under_way and under_way[0][0] <= time.monotonic():
                os.write(*under_way.popleft()[1:])


class Place:
    """A `synod` command that keeps running in a namespace. An application serves on port 8000."""

    def __init__(self, namespace: Namespace, log: Path, process: subprocess.Popen[bytes]) -> None:
        self.namespace, self.log, self.process = namespace, log, process

    def connect(self) -> HTTPConnection:
        connection = HTTPConnection("127.0.0.1", 8000, timeout=PATIENCE_S)
        with self.namespace.entered():
            connection.connect()
        return connection

    def ask(self, path: str, method: str = "GET") -> Any:  # noqa: ANN401 -- JSON
        """Return the JSON of a successful response, or None."""
        with contextlib.suppress(OSError, HTTPException), contextlib.closing(self.connect()) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else None
        return None

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"gave up waiting. {self.log}:\n{self.log.read_text()}")
            time.sleep(_POLL_S)  # polls

    def signal_all(self, number: int) -> None:
        if self.process.poll() is None:
            for pid in (self.process.pid, *descendants(self.process.pid)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def kill(self) -> None:
        self.signal_all(9)
        self.process.wait()


class EdgeNetwork(contextlib.ExitStack):
    """The cell and its sites. All of them run `shop:app` from `directory`, except two machines that only vote."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._plain = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
        self._secret = {"SYNOD_SECRET": Secret.new(time.time()).reveal(), "SYNOD_CELL": ",".join(VOTERS)}
        self._sites = 0

    def start_cell(self, *options: str) -> Place:
        """Start the machines, and return the one that serves the application, without waiting for it."""
        cell, router = self._cell, self._router = Namespace(self), Namespace(self)
        router.shell(
            f"ip link add wan type veth peer name lan netns /proc/{os.getpid()}/fd/{cell.descriptor}\n"
            f"ip addr add 192.0.2.2/24 dev wan; ip link set wan up; echo 1 > /proc/sys/net/ipv4/ip_forward; {_NAT}"
        )
        cell.shell("ip addr add 192.0.2.1/24 dev lan; ip link set lan up")
        options = (f"--join={','.join(VOTERS)}", *options)
        machines = [
            self._start(cell, f"machine-{number}", *command, *options, **self._secret, SYNOD_HOST=VOTERS[number])
            for number, command in enumerate([("run", "shop:app", "--linger=0"), ("up",), ("up",)])
        ]
        return machines[0]

    def start_site(self, name: str) -> tuple[Place, Wire]:
        """Add a site and start it, without waiting for it."""
        self.command("member", "add-edge", name, "--timeout=120")
        self._sites += 1
        namespace, network = Namespace(self), f"10.99.{self._sites}"
        wire = Wire(self._router.tunnel(f"s{self._sites}", f"{network}.1"), namespace.tunnel("wan", f"{network}.2"))
        self.callback(wire.close)
        namespace.shell(f"ip route add 192.0.2.0/24 via {network}.1")
        return self._start(namespace, name, "run", "shop:app", f"--edge={name}.edge"), wire

    def command(self, *words: str) -> str:
        """Run an operator's command beside the cell, and return its output."""
        environment = self._plain | self._secret
        with self._cell.entered():
            return subprocess.check_output([*SYNOD, *words], cwd=self._directory, env=environment, text=True)

    def _start(self, namespace: Namespace, name: str, *words: str, **variables: str) -> Place:
        log, command = self._directory / f"{name}.log", [*SYNOD, *words, f"--data-dir={name}"]
        with log.open("wb") as output, namespace.entered():
            process = subprocess.Popen(
                command, cwd=self._directory, env=self._plain | variables, stdout=output, stderr=output
            )
        place = Place(namespace, log, process)
        self.callback(place.kill)
        return place
