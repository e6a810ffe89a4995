"""A TCP proxy in front of every replica that can block, delay and lose data. It runs in a dedicated thread.

A wire is one direction between two replicas, or between the clients (`CLIENTS`) and a replica. All replicas connect to the same
address of a peer, so the proxy identifies the caller by the Hello, the first message on a peer connection. Over TLS it cannot read
the Hello, so each caller resolves the peer's name to a separate address.

A cut wire buffers the data, as TCP does during a partition. When the cut ends, the data is delivered, or the connections are reset
as after a TCP timeout. A lossy wire occasionally delays some data, and everything behind it, for the time of a retransmission.

Start with `FaultProxy`, then `_Pair`: the two connections that the proxy joins.
"""

import asyncio
import os
import random
import socket
import struct
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, cast

from synod.base import RemoteProtocolError
from synod.core.replica import Hello, decode_message
lazy from synod.server import event_loop

from ._network import CLIENTS, Addresses, Link
from ._replicas import NotStarted

PORTS: Final = (20_000, 30_000)
"""Below the range of ephemeral ports, so that a replica finds its port free after a restart."""

RESENT_S: Final = (0.2, 0.4)
"""Pause before Linux retransmits lost data; it doubles each time."""

NAME: Final = "replica-%d.test"
CALLED_BY: Final = "127.0.100.%d"
"""The address at which one replica finds all others, each at its own port."""

HELD_BYTES_MAX: Final = 256 << 10
"""Most data that a wire holds before the proxy stops reading, so that the sender's buffers fill."""

HELLO_BYTES_MAX: Final = 1024
PORTS_TRIED_MAX: Final = 100
_LENGTH: Final = struct.Struct(">I")


class FaultProxy:
    """The `Network` implemented by a proxy. Its methods are called from outside the proxy's thread.

    Args:
        seed: for the jitter of delays, and for losses.
        encrypted: whether replicas use TLS.
    """

    missing: Mapping[str, str] = {}

    def __init__(self, seed: int = 0, *, encrypted: bool = False) -> None:
        self._encrypted = encrypted
        self._names: dict[int, dict[str, str]] = {}
        self.rng = random.Random(seed)
        self.pairs: set[_Pair] = set()
        self.cuts: Counter[Link] = Counter()
        self.delays: dict[Link, tuple[float, float]] = {}
        self.losses: dict[Link, float] = {}
        self.held = 0
        self._listening: list[tuple[socket.socket, int, int, int | None]] = []
        self._reserved: list[socket.socket] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def lay(self, ids: Sequence[int]) -> dict[int, Addresses]:
        """See `Network`; each replica gets three ports of its own and two of the proxy."""
        places = {}
        self._reserved = reserved(3 * len(ids))
        ports = iter(sock.getsockname()[1] for sock in self._reserved)
        for i in ids:
            client, peer, http = next(ports), next(ports), next(ports)
            sock = socket.create_server(("127.0.0.1", 0))
            self._listening.append((sock, i, client, CLIENTS))
            front = sock.getsockname()[1]
            own = (f"127.0.0.1:{port}" for port in (client, peer, http, front))
            places[i] = Addresses(*(*own, self._peer_front(i, peer, ids)))
        return places

    def _peer_front(self, i: int, port: int, ids: Sequence[int]) -> str:
        """Listen in front of a replica's peer port; return the address for its peers."""
        if not self._encrypted:
            sock = socket.create_server(("127.0.0.1", 0))
            self._listening.append((sock, i, port, None))
            return f"127.0.0.1:{sock.getsockname()[1]}"
        callers = [caller for caller in ids if caller != i]
        sockets = _one_port([CALLED_BY % caller for caller in callers])
        for caller, sock in zip(callers, sockets, strict=True):
            self._listening.append((sock, i, port, caller))
            self._names.setdefault(caller, {})[NAME % i] = CALLED_BY % caller
        return f"{NAME % i}:{sockets[0].getsockname()[1]}"

    def names(self, i: int) -> Mapping[str, str]:
        """See `Network`."""
        return self._names.get(i, {})

    def enter(self, i: int) -> None:  # noqa: ARG002 -- all use the same network
        """See `Network`; there is nothing to do."""
        return

    def start(self) -> None:
        """Begin to listen."""
        ready = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(ready,), name="wires", daemon=True)
        self._thread.start()
        ready.wait()

    def _run(self, ready: threading.Event) -> None:
        with asyncio.Runner(loop_factory=event_loop()) as runner:
            runner.run(self._serve(ready))

    async def _serve(self, ready: threading.Event) -> None:
        self._loop = asyncio.get_running_loop()
        self._end = asyncio.Event()
        servers = [
            await self._loop.create_server(self._front(to, port, caller), sock=sock)
            for sock, to, port, caller in self._listening
        ]
        ready.set()
        await self._end.wait()
        for server in servers:
            server.close()
        for pair in tuple(self.pairs):
            pair.abort()

    def _front(self, to: int, port: int, caller: int | None) -> Callable[[], _End]:
        return lambda: _Pair(self, to, port, caller).ends[0]

    def stop(self) -> None:
        """End the thread and all connections."""
        if self._thread is not None and self._loop is not None:
            self._loop.call_soon_threadsafe(self._end.set)
            self._thread.join()
            self._thread = None
        for sock in (*self._reserved, *(sock for sock, *_ in self._listening)):
            sock.close()

    def _do(self, work: Callable[[], None]) -> None:
        """Call a function in the proxy's thread, and wait until it has returned."""
        assert self._loop is not None
        done = threading.Event()

        def run() -> None:
            work()
            done.set()

        self._loop.call_soon_threadsafe(run)
        done.wait()

    def cut(self, links: Iterable[Link], *, drop: bool) -> None:
        """See `Network`."""
        wanted = frozenset(links)

        def work() -> None:
            self.cuts.update(wanted)
            if drop:
                self._reset(wanted)

        self._do(work)

    def mend(self, links: Iterable[Link], *, drop: bool) -> None:
        """See `Network`; held data continues, or is lost with its connection."""
        wanted = frozenset(links)

        def work() -> None:
            self.cuts.subtract(wanted)
            if drop:
                self._reset(wanted)
            for pair in tuple(self.pairs):
                pair.flow()

        self._do(work)

    def delay(self, links: Iterable[Link], seconds: float, jitter: float) -> None:
        """See `Network`."""
        wanted = frozenset(links)

        def work() -> None:
            for link in wanted:
                if seconds:
                    self.delays[link] = (seconds, jitter)
                else:
                    self.delays.pop(link, None)

        self._do(work)

    def lose(self, links: Iterable[Link], share: float) -> None:
        """See `Network`."""
        wanted = frozenset(links)

        def work() -> None:
            for link in wanted:
                if share:
                    self.losses[link] = share
                else:
                    self.losses.pop(link, None)

        self._do(work)

    def evidence(self) -> int:
        """Return how many pieces of data were held by a cut or a loss."""
        return self.held

    def heal(self) -> None:
        """See `Network`."""

        def work() -> None:
            self.cuts.clear()
            self.delays.clear()
            self.losses.clear()
            for pair in tuple(self.pairs):
                pair.flow()

        self._do(work)

    def _reset(self, links: frozenset[Link]) -> None:
        for pair in tuple(self.pairs):
            if pair.link(0) in links or pair.link(1) in links:
                pair.abort()


class _Pair:
    """A caller's connection to the proxy, and the proxy's connection to the target replica.

    Args:
        wires: the proxy.
        to: the replica that is called.
        port: of this replica.
        caller: the calling replica, or `CLIENTS`; None if its Hello will tell.
    """

    def __init__(self, wires: FaultProxy, to: int, port: int, caller: int | None) -> None:
        self.wires = wires
        self.to = to
        self.caller = caller
        self._port = port
        self._greeting = bytearray()
        self.ends = (_End(self, 0), _End(self, 1))
        self.ways = (_Way(self, 0), _Way(self, 1))
        self._dialling: asyncio.Task[None] | None = None
        self._over = False

    def link(self, way: int) -> Link | None:
        """Return the link of a direction: 0 is to the called replica, 1 from it."""
        if self.caller is None:
            return None
        return (self.caller, self.to) if way == 0 else (self.to, self.caller)

    def begun(self) -> None:
        self.wires.pairs.add(self)
        if self.caller is not None:
            self._dial()

    def _dial(self) -> None:
        self._dialling = asyncio.get_running_loop().create_task(self._connect())

    async def _connect(self) -> None:
        try:
            await asyncio.get_running_loop().create_connection(lambda: self.ends[1], "127.0.0.1", self._port)
        except OSError:
            self.abort()
            return
        if self._over:
            self.abort()
        self.flow()

    def received(self, side: int, data: bytes) -> None:
        way = self.ways[side]
        if self.caller is not None:
            way.take(data)
            return
        self._greeting += data
        caller = self._who()
        if caller is not None:
            self.caller = caller
            way.take(bytes(self._greeting))
            self._dial()

    def _who(self) -> int | None:
        if len(self._greeting) < _LENGTH.size:
            return None
        (length,) = _LENGTH.unpack_from(self._greeting)
        if length > HELLO_BYTES_MAX:
            self.abort()
            return None
        if len(self._greeting) < _LENGTH.size + length:
            return None
        try:
            hello = decode_message(bytes(self._greeting[_LENGTH.size + 1 : _LENGTH.size + length]))
        except RemoteProtocolError:
            hello = None
        if not isinstance(hello, Hello):
            self.abort()
            return None
        return hello.id

    def flow(self) -> None:
        """Forward data that is due."""
        for way in self.ways:
            way.flow()

    def abort(self) -> None:
        self._over = True
        self.wires.pairs.discard(self)
        if self._dialling is not None:
            self._dialling.cancel()
        for end in self.ends:
            if end.transport is not None:
                end.transport.abort()


class _End(asyncio.Protocol):
    """One of the two sockets of a `_Pair`."""

    def __init__(self, pair: _Pair, side: int) -> None:
        self._pair = pair
        self._side = side
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._side == 0:
            self._pair.begun()

    def data_received(self, data: bytes) -> None:
        self._pair.received(self._side, data)

    def eof_received(self) -> bool:
        """Close the other end after it has received all earlier data."""
        self._pair.ways[self._side].end()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        # A reset does not cross a cut wire: the other end notices by itself, or when the cut ends.
        self._pair.ways[self._side].end(reset=exc is not None)

    def pause_writing(self) -> None:
        self._pair.ways[1 - self._side].slow(True)

    def resume_writing(self) -> None:
        self._pair.ways[1 - self._side].slow(False)


class _Way:
    """One direction of a pair: a queue of data, each chunk with its earliest delivery time."""

    def __init__(self, pair: _Pair, source: int) -> None:
        self._pair = pair
        self._source = source
        self._waiting: deque[tuple[float, bytes]] = deque()
        self._bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._slow = False
        self._ended = False
        self._reading = True

    def take(self, data: bytes) -> None:
        link = self._pair.link(self._source)
        assert link is not None
        wires = self._pair.wires
        due = 0.0
        if link in wires.delays:
            seconds, jitter = wires.delays[link]
            due = asyncio.get_running_loop().time() + seconds + wires.rng.random() * jitter
        share = wires.losses.get(link, 0.0)
        if share and wires.rng.random() < share:
            wires.held += 1
            wait = wires.rng.uniform(*RESENT_S)
            while wires.rng.random() < share:
                wait *= 2
            due = asyncio.get_running_loop().time() + wait
        if wires.cuts[link] > 0:
            wires.held += 1
        if self._waiting:
            due = max(due, self._waiting[-1][0])
        self._waiting.append((due, data))
        self._bytes += len(data)
        self.flow()

    def end(self, *, reset: bool = False) -> None:
        self._ended = True
        if reset:
            # Waiting data is lost with the connection.
            self._waiting.clear()
            self._bytes = 0
        self.flow()

    def slow(self, slow: bool) -> None:
        self._slow = slow
        self.flow()

    def flow(self) -> None:
        link = self._pair.link(self._source)
        target = self._pair.ends[1 - self._source].transport
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        cut = link is not None and self._pair.wires.cuts[link] > 0
        if target is not None and target.is_closing():
            self._waiting.clear()
            self._bytes = 0
        elif not cut and not self._slow and target is not None:
            now = asyncio.get_running_loop().time()
            while self._waiting and self._waiting[0][0] <= now:
                data = self._waiting.popleft()[1]
                self._bytes -= len(data)
                target.write(data)
            if self._waiting:
                self._timer = asyncio.get_running_loop().call_at(self._waiting[0][0], self.flow)
        self._pace()
        if self._ended and not self._waiting and not cut and not self._slow:
            if target is None:
                self._pair.abort()
            else:
                self._close(target)

    def _close(self, target: asyncio.Transport) -> None:
        target.close()
        source = self._pair.ends[self._source].transport
        if source is not None:
            source.close()
        self._pair.wires.pairs.discard(self._pair)

    def _pace(self) -> None:
        """Stop reading from the source while too much data waits."""
        source = self._pair.ends[self._source].transport
        if source is None or source.is_closing():
            return
        reading = self._bytes <= HELD_BYTES_MAX
        if reading != self._reading:
            self._reading = reading
            if reading:
                source.resume_reading()
            else:
                source.pause_reading()


def _one_port(hosts: Sequence[str]) -> list[socket.socket]:
    """Return listening sockets at these addresses, all with the same port.

    Raises:
        NotStarted: no port is free at all addresses.
    """
    for _ in range(PORTS_TRIED_MAX):
        found: list[socket.socket] = []
        try:
            for host in hosts:
                found.append(socket.create_server((host, found[0].getsockname()[1] if found else 0)))
        except OSError:
            for sock in found:
                sock.close()
        else:
            return found
    raise NotStarted(f"no port is free at all of {', '.join(hosts)}")


def reserved(count: int) -> list[socket.socket]:
    """Reserve free ports of 127.0.0.1, by sockets that do not listen.

    No other process gets these ports while a replica is down. The replica itself can still use them, because it sets
    SO_REUSEADDR: two sockets may share a port while only one of them listens.

    Raises:
        NotStarted: there are not enough free ports.
    """
    found: list[socket.socket] = []
    first = random.Random(time.time_ns() ^ os.getpid()).randrange(*PORTS)
    for port in range(first, first + 2_000):
        sock = socket.socket()
        try:
            with socket.socket() as probe:  # without SO_REUSEADDR, so that it fails on reserved ports as well
                probe.bind(("127.0.0.1", port))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("127.0.0.1", port))
        except OSError:
            sock.close()
            continue
        found.append(sock)
        if len(found) == count:
            return found
    raise NotStarted(f"there are no {count} free ports on 127.0.0.1 from {first}")
