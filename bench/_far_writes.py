"""Writes to voters that are far apart, by clients that are spread evenly over them."""

import contextlib
import random
import select
import time
from array import array
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Final, NamedTuple

from ._load import DRAIN_S, RECEIVE_BYTES, Client, Load
from ._rows import VALUE_BYTES
from ._zookeeper import ZooKeeperClient
from .peers import Peer

CLIENTS: Final = 64
ARRIVALS_PER_S: Final = 400
"""Mean rate of the writes at random times. Every system keeps up with it, so that their latency shows the distance."""


class Writes(NamedTuple):
    """The acknowledged writes a second, and their median latency."""

    rate: float
    p50_ms: float


@contextlib.contextmanager
def writers(system: Peer) -> Iterator[Sequence[Client]]:
    """Connect the clients and close them, all at once: each step takes a round trip or two."""
    clients: list[ZooKeeperClient] = []

    def connect(index: int) -> None:
        client = ZooKeeperClient(system.ports[index % len(system.ports)], index, b"x" * VALUE_BYTES, "write")
        clients.append(client)
        client.prepare()

    try:
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(connect, range(CLIENTS)))
        yield clients
    finally:
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(ZooKeeperClient.close, clients))


def waiting(clients: Sequence[Client], *, warm_s: float, seconds: float) -> Writes:
    """Let each client send its next write when the last one is answered."""
    with Load(clients, 1) as load:
        load.run(warm_s)
        began = time.perf_counter()
        latencies = load.run(seconds)
        return Writes(len(latencies) / (time.perf_counter() - began), 1e3 * median(latencies))


def arriving(clients: Sequence[Client], *, seconds: float) -> Writes:
    """Send writes at random times (Poisson), the same for each system, without waiting for answers.

    Raises:
        RuntimeError: the system does not keep up, or closes a connection.
    """
    rng = random.Random(0)
    by_socket = {client.sock: client for client in clients}
    latencies: array[float] = array("d")

    def receive(timeout_s: float) -> None:
        for sock in select.select(list(by_socket), [], [], max(0.0, timeout_s))[0]:
            data = sock.recv(RECEIVE_BYTES)
            if not data:
                raise RuntimeError("the server closed a connection")
            by_socket[sock].take(data, time.perf_counter(), latencies)

    due = time.perf_counter()
    end = due + seconds
    while due < end:
        receive(due - time.perf_counter())
        if time.perf_counter() >= due:
            client = rng.choice(clients)
            client.sock.sendall(client.next())
            due += rng.expovariate(ARRIVALS_PER_S)
    while late := [client for client in clients if client.waiting()]:
        if time.perf_counter() > end + DRAIN_S:
            raise RuntimeError(f"writes have no answer {DRAIN_S:.0f} s after the load")
        if time.perf_counter() > end + DRAIN_S / 2:
            late[0].nudge()
        receive(0.1)
    return Writes(len(latencies) / seconds, 1e3 * median(latencies))
