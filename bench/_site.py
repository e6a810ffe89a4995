"""What the clients of an observer see: the latency of their reads, and what a cut of its link does to them."""

import contextlib
import itertools
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.handlers.threading import KazooTimeoutError

import synod

from ._links import Links
from ._rows import VALUE_BYTES
from .peers import SERVES_WITHIN_S

PATH: Final = "/flag"
VALUE: Final = b"x" * VALUE_BYTES
SESSION_S: Final = 10
REQUEST_S: Final = 2.0
"""Timeout of one request."""
EVERY_S: Final = 0.05
"""Pause between two requests of a client, around a cut."""
STOP_S_MIN: Final = 0.5
"""Shortest time without a read that counts as a stop. A busy machine causes shorter ones."""
WRITES_WITHIN_S: Final = 60.0
"""Longest wait for a write after the link is back."""
FAILURES: Final = (synod.SynodError, KazooException, KazooTimeoutError)


class Reader(NamedTuple):
    """A client at the site. `write` is None if it only reads."""

    name: str
    read: Callable[[], object]
    write: Callable[[], object] | None


class Stop(NamedTuple):
    """The longest time in which a client did not read, in seconds after the cut. The end is infinite if the cut outlasts it."""

    begin_s: float
    end_s: float


class Outage(NamedTuple):
    """What a cut did to a client.

    Args:
        stop: None if it read on.
        writes_s: from the return of the link to its first write; infinite if none came, None if it only reads.
    """

    stop: Stop | None
    writes_s: float | None


@contextlib.contextmanager
def kazoo_reader(host: str) -> Iterator[Reader]:
    """Connect kazoo so that it allows a read-only session. Its backoff is short, so that the figures are the server's."""
    client = KazooClient(host, SESSION_S, read_only=True, connection_retry={"max_tries": -1, "max_delay": 0.2})
    client.start(SERVES_WITHIN_S)
    try:
        yield Reader(
            "kazoo, `read_only=True`",
            lambda: client.get_async(PATH).get(timeout=REQUEST_S),
            lambda: client.set_async(PATH, VALUE).get(timeout=REQUEST_S),
        )
    finally:
        client.stop()
        client.close()


@contextlib.contextmanager
def synod_reader(host: str, *, read_only: bool) -> Iterator[Reader]:
    """Connect synod's client for threads. Like kazoo, it hands each request to another thread."""
    with synod.BlockingCell(host, timeout=REQUEST_S, session_timeout_ms=1_000 * SESSION_S, read_only=read_only) as cell:
        if read_only:
            yield Reader("`BlockingCell`, `read_only=True`", lambda: cell.get(PATH), None)
        else:
            yield Reader("`BlockingCell`", lambda: cell.get(PATH), lambda: cell.set(PATH, VALUE))


def create_flag(host: str) -> None:
    """Create the znode that the clients read. The observer at `host` has it when this returns."""
    with synod.BlockingCell(host, timeout=SERVES_WITHIN_S) as cell:
        cell.create(PATH, VALUE)


def read_latencies(reader: Reader, seconds: float) -> list[float]:
    """Read, one request at a time; return the latencies in seconds, sorted."""
    latencies = []
    until = time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        reader.read()
        latencies.append(time.perf_counter() - began)
    return sorted(latencies)


def outages(readers: Sequence[Reader], links: Links, cut_s: float) -> list[Outage]:
    """Cut the links while all clients read, then mend them while all clients try to write."""
    is_over = threading.Event()
    with ThreadPoolExecutor(2 * len(readers)) as pool:
        try:
            reading = [pool.submit(_read_times, reader, is_over) for reader in readers]
            links.cut()
            cut_at = time.monotonic()
            time.sleep(cut_s)
        finally:
            is_over.set()
            links.mend()
        mended_at = time.monotonic()
        writing = [pool.submit(_first_write_s, reader, mended_at) for reader in readers]
        return [
            Outage(longest_stop([at - cut_at for at in reads.result()], cut_s), write.result())
            for reads, write in zip(reading, writing, strict=True)
        ]


def longest_stop(reads_s: Sequence[float], cut_s: float) -> Stop | None:
    """Find the longest stop within a cut, from the times of the answers in seconds after its start."""
    times = [0.0, *(at for at in reads_s if 0 < at < cut_s), cut_s]
    begin, end = max(itertools.pairwise(times), key=lambda pair: pair[1] - pair[0])
    if end - begin < STOP_S_MIN:
        return None
    return Stop(begin, end if end < cut_s else math.inf)


def _read_times(reader: Reader, is_over: threading.Event) -> list[float]:
    times = []
    while not is_over.wait(EVERY_S):
        with contextlib.suppress(*FAILURES):
            reader.read()
            times.append(time.monotonic())
    return times


def _first_write_s(reader: Reader, since: float) -> float | None:
    if reader.write is None:
        return None
    while time.monotonic() < since + WRITES_WITHIN_S:
        with contextlib.suppress(*FAILURES):
            reader.write()
            return time.monotonic() - since
        time.sleep(EVERY_S)
    return math.inf
