"""The callers of `bench.state`, and the audit that proves that each acknowledged write was applied exactly once."""

import contextlib
import json
import random
import secrets
import time
import urllib.request
from array import array
from collections import Counter, deque
from collections.abc import Hashable, Iterator, Sequence
from typing import Final

from ._load import RECEIVE_BYTES, connect, drive
from ._state_systems import cpu_s_of
from .keys import ANSWER
from .peers import ANSWER_S, Peer, fetched

CALLERS: Final = 64

_REQUEST: Final = b"POST %b HTTP/1.1\r\nhost: bench\r\ncontent-length: 0\r\n%b\r\n"


class Ledger:
    """What the callers know about each counter.

    Attributes:
        sent: the number of writes to each key.
        acknowledged: how many of them got status 200. The others may have been applied or not.
        reported: the value in each key's latest response.
    """

    def __init__(self, keys: int) -> None:
        self.keys = keys
        self.sent: Counter[Hashable] = Counter()
        self.acknowledged: Counter[Hashable] = Counter()
        self.reported: dict[Hashable, bytes] = {}

    def check(self, key: int) -> None:
        """Check the latest response for a key, to which no other write was in flight.

        Raises:
            RuntimeError: a write was lost, or was applied twice.
        """
        count = json.loads(self.reported[key])["count"]
        if not self.acknowledged[key] <= count <= self.sent[key]:
            raise RuntimeError(
                f"the counter of key {key} is {count}, but {self.acknowledged[key]} of {self.sent[key]} writes were "
                "acknowledged"
            )


class Caller:
    """A connection that writes to random keys; a `_load.Client`.

    Args:
        port: of the application.
        ledger: records the writes.
        is_idempotent: whether each write has a new `Idempotency-Key`.
        route: the last segment of each path.
    """

    def __init__(self, port: int, ledger: Ledger, *, is_idempotent: bool = False, route: str = "add") -> None:
        self.sock = connect(port)
        self.ledger = ledger
        self._is_idempotent = is_idempotent
        self._route = route.encode()
        self._in_flight: deque[tuple[Hashable, float]] = deque()
        self._received = b""

    def next(self) -> bytes:
        return self.request(random.randrange(self.ledger.keys))

    def request(self, key: int) -> bytes:
        """Return a write to a key, and count it as in flight."""
        return self.post(key, b"/items/%d/%b" % (key, self._route))

    def post(self, key: Hashable, target: bytes) -> bytes:
        """Return a request, and count it as in flight under a key of the ledger."""
        self.ledger.sent[key] += 1
        self._in_flight.append((key, time.perf_counter()))
        header = b"idempotency-key: %b\r\n" % secrets.token_hex(16).encode() if self._is_idempotent else b""
        return _REQUEST % (target, header)

    def take(self, data: bytes, now: float, latencies: array[float]) -> int:
        """Take received data, and return the number of complete responses. Only status 200 counts as a write."""
        self._received += data
        done = 0
        while (head := ANSWER.match(self._received)) and len(self._received) >= (end := head.end() + int(head[2])):
            key, sent_at = self._in_flight.popleft()
            if head[1] == b"200":
                self.ledger.acknowledged[key] += 1
                self.ledger.reported[key] = self._received[head.end() : end]
                latencies.append(now - sent_at)
            self._received = self._received[end:]
            done += 1
        return done

    def finish(self) -> None:
        """Wait for the responses to all requests in flight."""
        while self.waiting():
            if not (data := self.sock.recv(RECEIVE_BYTES)):
                raise RuntimeError("the server closed a connection")
            self.take(data, 0.0, array("d"))

    def waiting(self) -> bool:
        return bool(self._in_flight)

    def nudge(self) -> None:
        """Do nothing: an HTTP server responds without that."""

    def close(self) -> None:
        self.sock.close()


@contextlib.contextmanager
def callers_of(
    front: Peer, ledger: Ledger, *, is_idempotent: bool = False, route: str = "add"
) -> Iterator[list[Caller]]:
    """Connect the callers. At the end, wait until none of their writes is in flight."""
    with contextlib.ExitStack() as stack:
        callers = [
            stack.enter_context(
                contextlib.closing(Caller(front.ports[0], ledger, is_idempotent=is_idempotent, route=route))
            )
            for _ in range(CALLERS)
        ]
        yield callers
        for caller in callers:
            caller.finish()


def audit(front: Peer, ledger: Ledger) -> None:
    """Write to each key once more, and compare the counter in the response with the ledger.

    Raises:
        RuntimeError: a counter is wrong, or could not be written.
    """
    write_each_key(front, ledger)
    for key in range(ledger.keys):
        ledger.check(key)


def write_each_key(front: Peer, ledger: Ledger) -> None:
    """Put a new response for each key into `ledger.reported`, or raise `RuntimeError`."""
    ledger.reported.clear()
    with callers_of(front, ledger) as callers:
        for key in range(ledger.keys):
            caller = callers[key % CALLERS]
            caller.finish()
            caller.sock.sendall(caller.request(key))
    for key in range(ledger.keys):
        if key not in ledger.reported:
            raise RuntimeError(f"{front.name} rejected a write to key {key}: {front.processes.output(0)}")


def check_deduplication(front: Peer) -> None:
    """Check that the application honors an `Idempotency-Key`, so that a case with one does not measure less work.

    Raises:
        RuntimeError: the retry was applied too.
    """
    url, headers = f"http://127.0.0.1:{front.ports[0]}/items/warm/add", {"Idempotency-Key": secrets.token_hex(16)}
    first, retry = (fetched(urllib.request.Request(url, None, headers, method="POST"), ANSWER_S) for _ in range(2))
    if first != retry:
        raise RuntimeError(f"{front.name} applied a retry: it responded {first!r}, and then {retry!r}")


def measure(front: Peer, ledger: Ledger, *, is_idempotent: bool, warm_s: float, measure_s: float) -> dict[str, float]:
    """Connect the callers of the counter, and measure one turn."""
    with callers_of(front, ledger, is_idempotent=is_idempotent) as callers:
        return measure_callers(front, ledger, callers, warm_s=warm_s, measure_s=measure_s)


def measure_callers(
    front: Peer, ledger: Ledger, callers: Sequence[Caller], *, warm_s: float, measure_s: float
) -> dict[str, float]:
    """Load an application for one turn, and return its figures; none if no write was acknowledged in the measured time.

    The CPU time per write is that of the whole turn, from the first request to the last response. A part of a short turn
    would include the work for many writes that are acknowledged outside of that part.
    """
    before_s, acknowledged_before = cpu_s_of(front), ledger.acknowledged.total()
    run = drive(callers, 1, warm_s, measure_s, cost=lambda: sum(cpu_s_of(front)))
    for caller in callers:
        caller.finish()
    if not run.latencies:
        return {}
    writes = ledger.acknowledged.total() - acknowledged_before
    instance_s, servers_s = (after - before for before, after in zip(before_s, cpu_s_of(front), strict=True))
    found = run.measured()
    return {
        "rate": found.rate,
        "p99_ms": found.p99_us / 1_000,
        "cpu_us": 1e6 * (instance_s + servers_s) / writes,
        "instance_us": 1e6 * instance_s / writes,
        "other_cores": found.others,
    }
