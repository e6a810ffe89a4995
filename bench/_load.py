"""A closed-loop load generator with little overhead: one thread, plain sockets, prepared frames.

Each connection has a fixed number of requests in flight (`pipe`); after an answer, the next request is sent at once.
The generator's own CPU time is measured and reported, because on a small machine it competes with the servers.

A general client library such as kazoo or grpcio would be the bottleneck, and the benchmark would measure the library. So requests
are built in advance, and only the necessary parts of replies are read: the frame's length, number and error in ZooKeeper's
protocol, and the headers of HTTP/2 frames for etcd. The same loop drives both, so that neither has an advantage. A generator
in C gives the same figures within the noise.
"""

import os
import resource
import select
import socket
import ssl
import struct
import threading
import time
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Protocol, Self, cast

RECEIVE_BYTES = 65_536
"""Size of the buffer that Python allocates for every answer. With 128 KiB or more, the C library would map and unmap it
each time, which takes 13 microseconds."""
RECORD_BYTES_MAX = 16_384
"""Most data in one TLS record."""
CONNECT_S = 30.0
DRAIN_S = 5.0
NUDGE_S = 0.5

type Cost = Callable[[], float]
"""Returns the CPU seconds that the servers have used in total."""


class Client(Protocol):
    """A connection that speaks a protocol."""

    sock: socket.socket

    def next(self) -> bytes:
        """Return the bytes of the next request, and count it as in flight."""
        ...

    def take(self, data: bytes, now: float, latencies: array[float]) -> int:
        """Parse received data, append the latency of each answer in seconds, and return the number of answers.

        Raises:
            RuntimeError: an answer is an error, or out of order.
        """
        ...

    def waiting(self) -> bool:
        """Whether a request is in flight."""
        ...

    def nudge(self) -> None:
        """Wake a server that may have forgotten this client; called after `NUDGE_S` without an answer."""
        ...

    def close(self) -> None:
        """End the session, and close the connection."""
        ...


@dataclass(frozen=True)
class Measured:
    """The result of one measurement of a row.

    Args:
        rate: operations per second.
        p50_us: median latency in microseconds.
        p99_us: 99th percentile of the latency.
        max_us: the highest latency.
        generator: cores that the generator used.
        cost_us: CPU time of all servers per operation.
        others: cores that all other processes used.
    """

    rate: float
    p50_us: float
    p99_us: float
    max_us: float
    generator: float
    cost_us: float
    others: float


@dataclass(frozen=True)
class Paced:
    """The result of a load at a fixed rate.

    Args:
        rate: acknowledgements per second.
        gaps: (start, width) in seconds of the wide gaps between acknowledgements.
        widest_s: the widest gap.
        p99_s: 99th percentile of the latency.
        max_s: the highest latency.
        own_pause_s: the longest pause of the generator itself, which may explain gaps up to this width.
    """

    rate: float
    gaps: tuple[tuple[float, float], ...]
    widest_s: float
    p99_s: float
    max_s: float
    own_pause_s: float


class TlsSocket:
    """A blocking socket over TLS that makes one system call for `recv` and one for `sendall`.

    Python's own class makes two system calls for each record.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname="127.0.0.1")
        self.fileno, self.settimeout, self.close = sock.fileno, sock.settimeout, sock.close
        is_done = False
        while not is_done:
            try:
                self._tls.do_handshake()
                is_done = True
            except ssl.SSLWantReadError:
                pass
            sock.sendall(self._outgoing.read())
            if not is_done:
                data = sock.recv(RECEIVE_BYTES)
                if not data:
                    raise ConnectionResetError("the server closed a connection during the handshake")
                self._incoming.write(data)

    def recv(self, size: int) -> bytes:
        """Wait for a complete record, and return the data of all complete ones; return nothing at the end of the
        stream.

        Args:
            size: most bytes that the kernel returns at once.
        """
        incoming, decrypt = self._incoming, self._tls.read
        while data := self._sock.recv(size):
            incoming.write(data)
            parts = []
            try:
                parts.append(decrypt(RECORD_BYTES_MAX))
                while incoming.pending:
                    parts.append(decrypt(RECORD_BYTES_MAX))
            except ssl.SSLWantReadError:
                pass  # the rest of a record is still to come
            if parts:
                return parts[0] if len(parts) == 1 else b"".join(parts)
        return b""

    def sendall(self, data: bytes) -> None:
        """Encrypt and send data."""
        self._tls.write(data)
        self._sock.sendall(self._outgoing.read())


def connect(port: int) -> socket.socket:
    """Open a blocking loopback connection without Nagle's delay."""
    sock = socket.create_connection(("127.0.0.1", port), timeout=CONNECT_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # With a timeout in Python, each call would be preceded by poll; a timeout in the kernel costs nothing.
    sock.settimeout(None)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("@ll", int(CONNECT_S), 0))
    return sock


def call(port: int, tls: ssl.SSLContext | None) -> socket.socket:
    """Open a loopback connection, over TLS if a context is given."""
    return connect(port) if tls is None else cast("socket.socket", TlsSocket(connect(port), tls))


class Load:
    """Drives clients in a closed loop; a context manager.

    Args:
        clients: that are connected.
        pipe: requests in flight on each connection.
    """

    def __init__(self, clients: Sequence[Client], pipe: int) -> None:
        self._clients = clients
        self._pipe = pipe
        self._by_fd = {client.sock.fileno(): client for client in clients}
        self._poll = select.epoll()

    def __enter__(self) -> Self:
        for fd in self._by_fd:
            self._poll.register(fd, select.EPOLLIN)
        for client in self._clients:
            client.sock.sendall(b"".join(client.next() for _ in range(self._pipe)))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.drain()
        self._poll.close()

    def run(self, seconds: float) -> array[float]:
        """Run the load for some time; return the latencies."""
        latencies: array[float] = array("d")
        clock: Callable[[], float] = time.perf_counter
        by_fd = self._by_fd
        until = clock() + seconds
        now = clock()
        while now < until:
            ready = self._poll.poll(min(NUDGE_S, until - now))
            if not ready and now < until - NUDGE_S:
                for client in self._clients[:3]:
                    client.nudge()
            for fd, _ in ready:
                client = by_fd[fd]
                data = client.sock.recv(RECEIVE_BYTES)
                if not data:
                    raise RuntimeError("the server closed a connection")
                done = client.take(data, clock(), latencies)
                if done == 1:
                    client.sock.sendall(client.next())
                elif done:
                    client.sock.sendall(b"".join([client.next() for _ in range(done)]))
            now = clock()
        return latencies

    def drain(self) -> None:
        """Receive the outstanding answers, so that they do not distort the next measurement."""
        ignored: array[float] = array("d")
        until = time.perf_counter() + DRAIN_S
        while any(client.waiting() for client in self._clients) and time.perf_counter() < until:
            for fd, _ in self._poll.poll(0.1):
                client = self._by_fd[fd]
                data = client.sock.recv(RECEIVE_BYTES)
                if not data:
                    return
                client.take(data, 0.0, ignored)


@dataclass(frozen=True)
class Run:
    """The raw figures of a measurement.

    Args:
        latencies: of all answers, in seconds.
        took_s: the measured time.
        generator_s: CPU time of this process.
        servers_s: CPU time of all servers.
        machine_s: CPU time of the whole machine.
    """

    latencies: array[float]
    took_s: float
    generator_s: float
    servers_s: float
    machine_s: float

    def __add__(self, other: Run) -> Run:
        return Run(
            self.latencies + other.latencies,
            self.took_s + other.took_s,
            self.generator_s + other.generator_s,
            self.servers_s + other.servers_s,
            self.machine_s + other.machine_s,
        )

    def measured(self) -> Measured:
        """Compute the result.

        Raises:
            RuntimeError: there was no answer.
        """
        if not self.latencies:
            raise RuntimeError("no answer came within the measured time")
        ordered = sorted(self.latencies)
        return Measured(
            rate=len(ordered) / self.took_s,
            p50_us=1e6 * ordered[len(ordered) // 2],
            p99_us=1e6 * ordered[len(ordered) * 99 // 100],
            max_us=1e6 * ordered[-1],
            generator=self.generator_s / self.took_s,
            cost_us=1e6 * self.servers_s / len(ordered),
            others=max(0.0, self.machine_s - self.generator_s - self.servers_s) / self.took_s,
        )


def drive(clients: Sequence[Client], pipe: int, warm_s: float, measure_s: float, *, cost: Cost) -> Run:
    """Load the clients for `warm_s`, then measure for `measure_s`."""
    with Load(clients, pipe) as load:
        load.run(warm_s)
        own, theirs, all_ = _cpu(), cost(), busy_s()
        began = time.perf_counter()
        latencies = load.run(measure_s)
        while not latencies and time.perf_counter() < began + DRAIN_S:  # a short measurement on a busy machine
            latencies = load.run(measure_s)
        took = time.perf_counter() - began
        return Run(latencies, took, _cpu() - own, cost() - theirs, busy_s() - all_)


def pace(
    clients: Sequence[Client],
    rate: float,
    seconds: float,
    *,
    wide_s: float = 0.02,
    done: threading.Event | None = None,
) -> Paced:
    """Send at a fixed rate, without waiting for answers, and find gaps between the answers.

    Args:
        clients: that send in turn.
        rate: requests per second.
        seconds: length of the load.
        wide_s: minimum width of the gaps that are listed.
        done: ends the load early.
    """
    poll = select.epoll()
    by_fd = {client.sock.fileno(): client for client in clients}
    for fd in by_fd:
        poll.register(fd, select.EPOLLIN)
    latencies: array[float] = array("d")
    gaps: list[tuple[float, float]] = []
    widest = own_pause = 0.0
    began = answered = looked = time.perf_counter()
    sent = turn = 0
    try:
        while (now := time.perf_counter()) < began + seconds and not (done is not None and done.is_set()):
            own_pause = max(own_pause, now - looked)
            due = int((now - began) * rate) - sent
            sent += due
            while due > 0:
                share = min(due, 1 + due // len(clients))
                client = clients[turn % len(clients)]
                client.sock.sendall(b"".join([client.next() for _ in range(share)]))
                turn += 1
                due -= share
            ready = poll.poll(0.001)
            looked = time.perf_counter()
            for fd, _ in ready:
                client = by_fd[fd]
                data = client.sock.recv(RECEIVE_BYTES)
                if not data:
                    raise RuntimeError("the server closed a connection")
                now = time.perf_counter()
                if client.take(data, now, latencies):
                    if now - answered > wide_s:
                        gaps.append((answered - began, now - answered))
                    widest = max(widest, now - answered)
                    answered = now
    finally:
        poll.close()
    seconds = now - began
    return Paced(
        rate=len(latencies) / seconds,
        gaps=tuple(gaps),
        widest_s=max(widest, began + seconds - answered),
        p99_s=sorted(latencies)[len(latencies) * 99 // 100] if latencies else seconds,
        max_s=max(latencies, default=seconds),
        own_pause_s=own_pause,
    )


def busy_s() -> float:
    """Return the CPU seconds that the whole machine has used in total."""
    user, nice, system, _idle, _wait, irq, soft, *_ = map(
        int, Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]
    )
    return (user + nice + system + irq + soft) / os.sysconf("SC_CLK_TCK")


def _cpu() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime
