"""The callers of `_tables_app`, and the audit of their requests."""

import asyncio
import contextlib
import itertools
import random
import secrets
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import uvloop

from ._bank_load import Books
from ._library_load import LIBRARY_ROUTES, Library
from ._state_load import Ledger
from ._state_systems import cpu_s_of
from ._timers_systems import request
from .keys import ANSWER
from .peers import Peer

RESPONSE_S: Final = 60.0
"""Longer than any transaction keeps trying."""

MIX: Final = {"show": 50, "newest": 25, "add": 10, "pay": 5, "borrow": 5, "post": 3, "signup": 2}
"""The percentage of each route among the requests of the callers of `mix`."""


class Callers(NamedTuple):
    """Connections that use one route, and are spread over the instances.

    Attributes:
        route: the name of a handler of `_tables_app`, or `mix`.
        count: how many. Each has one request in flight.
        among: the number of accounts that they use, or None for all.
        rate: requests per second of all together, or None for as many as possible.
        seconds: how long the handler `slow` takes.
    """

    route: str
    count: int = 16
    among: int | None = None
    rate: float | None = None
    seconds: float = 0.0

    @property
    def routes(self) -> list[str]:
        return list(MIX) if self.route == "mix" else [self.route]

    @property
    def uses_library(self) -> bool:
        return not LIBRARY_ROUTES.isdisjoint(self.routes)


@dataclass
class _Outcomes:
    latencies: list[float] = field(default_factory=list)
    failures: int = 0
    ended: float = 0.0


class Bank:
    """One application, and what its callers know.

    Args:
        front: its instances.
        accounts: the number of accounts, and of the library's members.
        has_copies: whether the application uses tables.

    Attributes:
        errors: how often each error response has come.
    """

    def __init__(self, front: Peer, accounts: int, *, has_copies: bool = True) -> None:
        self.front, self.books, self.errors = front, Books(accounts), Counter[str]()
        self.library, self._has_copies = Library(accounts), has_copies
        self._bookings = itertools.count()
        self._granted = Counter[tuple[str, int]]()  # the slots and the numbers

    def _request(self, callers: Callers) -> tuple[str, Ledger | None, object]:
        """Return the method and target of a request, with the ledger and the key under which it counts."""
        among, route = callers.among or self.books.deposits.keys, callers.route
        key = random.randrange(among)
        if route == "mix":
            [route] = random.choices(list(MIX), list(MIX.values()))
        if route in LIBRARY_ROUTES:
            line, record = self.library.request(route)
            return line, self.library.ledger if record else None, record
        if route == "show":
            return f"GET /items/{key}", None, None
        if route == "pay":
            pair = tuple(random.sample(range(among), 2))
            ledger = self.books.transfers.setdefault(among, Ledger(among))
            return f"POST /items/{pair[0]}/pay?to={pair[1]}", ledger, pair
        if route in ("add", "once", "tip", "slow"):
            query = f"?seconds={callers.seconds}" if route == "slow" else ""
            return f"POST /items/{key}/{route}{query}", self.books.deposits, key
        if route == "book":  # two requests compete for each slot
            return f"POST /book?slot={next(self._bookings) // 2}", None, None
        return f"POST /{route}", None, None

    async def _call(self, callers: Callers, number: int, began: float, until: float, outcomes: _Outcomes) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.front.ports[number % len(self.front.ports)])
        with contextlib.closing(writer):
            for index in itertools.count(number, callers.count):
                if callers.rate and (pause_s := min(began + index / callers.rate, until) - time.monotonic()) > 0:
                    await asyncio.sleep(pause_s)
                # On a busy machine, a short turn can be over before the first request. It must still have figures.
                if (sent := time.monotonic()) >= until - 0.001 and index > number:
                    return
                line, ledger, key = self._request(callers)
                header = f"idempotency-key: {secrets.token_hex(16)}\r\n" if callers.route == "once" else ""
                writer.write(f"{line} HTTP/1.1\r\nhost: bench\r\ncontent-length: 0\r\n{header}\r\n".encode())
                head = ANSWER.match(await reader.readuntil(b"\r\n\r\n"))
                assert head is not None
                body, is_ok = await reader.readexactly(int(head[2])), head[1] == b"200"
                outcomes.ended = time.monotonic()
                outcomes.latencies.append(outcomes.ended - sent)
                if ledger is not None:
                    ledger.sent[key] += 1
                    ledger.acknowledged[key] += is_ok
                if not is_ok:
                    outcomes.failures += 1
                    self.errors[f"{callers.route}: {head[1].decode()} {body[:400].decode()}"] += 1
                elif callers.route in ("book", "number") and body != b"null":
                    self._granted[callers.route, int(body)] += 1

    async def _load(self, groups: Sequence[Callers], began: float, seconds: float) -> list[_Outcomes]:
        outcomes = [_Outcomes() for _ in groups]
        async with asyncio.timeout(seconds + RESPONSE_S), asyncio.TaskGroup() as tasks:
            for callers, own in zip(groups, outcomes, strict=True):
                for number in range(callers.count):
                    tasks.create_task(self._call(callers, number, began, began + seconds, own))
        return outcomes

    def _runs(self, callers: Callers) -> int:
        counts = [request(port, "GET", "/runs") for port in self.front.ports]
        return sum(count.get(route, 0) for count in counts for route in callers.routes)

    def catch_up(self) -> None:
        """Make each instance do the work that it has deferred on its copies of the library's tables."""
        if self._has_copies:
            for port in self.front.ports:
                request(port, "GET", "/catch_up")

    def measure(self, groups: Sequence[Callers], seconds: float) -> dict[str, float]:
        """Load the application for one turn. The figures are those of the first group, unless their name says otherwise.

        The CPU time is divided among the requests of all groups, and `failures` counts them all.
        """
        runs, cpu_s, began = self._runs(groups[0]), sum(cpu_s_of(self.front)), time.monotonic()
        first, *others = outcomes = uvloop.run(self._load(groups, began, seconds))
        if groups[0].uses_library:
            self.catch_up()
        cpu_s = sum(cpu_s_of(self.front)) - cpu_s
        return {
            "rate": (len(first.latencies) - first.failures) / (first.ended - began),
            "cpu_us": 1e6 * cpu_s / sum(len(own.latencies) for own in outcomes),
            "slowest_ms": 1e3 * max(first.latencies),
            "failures": sum(own.failures for own in outcomes),
            "runs": (self._runs(groups[0]) - runs) / len(first.latencies),
            "others_rate": sum(len(own.latencies) / (own.ended - began) for own in others),
            "others_slowest_ms": 1e3 * max((max(own.latencies) for own in others), default=0.0),
        }

    def check_grants(self) -> None:
        """Raise `RuntimeError` if a slot was booked twice, or if two transactions have counted the same records."""
        if repeated := [grant for grant, count in self._granted.items() if count > 1]:
            raise RuntimeError(f"{self.front.name} has given these to two requests: {repeated[:10]}")
