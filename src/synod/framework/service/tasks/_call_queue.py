"""Decides which stored calls an instance delivers next, so that a slow function or a busy key delays only its own calls."""

import heapq
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from synod.formats.state import StoredCall

from ._limits import CONCURRENCY, CallLimits

QUEUED_MAX: Final = 250_000
"""Maximum number of calls that an instance keeps track of, which is the cell's default quota. A name does not tell its function,
so with fewer, one function's backlog would hide the calls of the others."""

VALUE_BYTES_MAX: Final = 8 << 20
"""Maximum size of their values. The other values are read again at their turn."""

PER_FUNCTION: Final = 32
PER_KEY: Final = 4
"""Maximum numbers of deliveries in flight: for a function, unless its concurrency is higher, and for a function and a key."""

SLOW_MS: Final = 500
"""After this time, a delivery no longer counts toward `PER_FUNCTION`. It is probably waiting for a key or an endpoint."""

PER_PIPELINED_KEY: Final = 24
"""Enough to share commits, and below `PER_FUNCTION`, so that one busy key does not stop the other keys."""


class Queued(NamedTuple):
    """A call in memory. Its value is empty if there was no space for it."""

    name: str
    to: str
    value: bytes


class _Function:
    """The due calls of one function."""

    def __init__(self, concurrency: int, per_key: int) -> None:
        self.recent_max = max(PER_FUNCTION, concurrency)
        self.total_max = per_key * max(CONCURRENCY, concurrency)
        self.total = 0
        self.recent: dict[str, int] = {}  # when each delivery began, oldest first
        self.ready: deque[Queued] = deque()
        self.in_flight: Counter[str] = Counter()  # by `to`
        self.blocked: defaultdict[str, deque[Queued]] = defaultdict(deque)  # by `PER_KEY`

    def may_deliver(self, now_ms: int) -> bool:
        if len(self.recent) >= self.recent_max:
            name, began_ms = next(iter(self.recent.items()))
            if abs(now_ms - began_ms) < SLOW_MS:  # the clock may have been set back
                return False
            del self.recent[name]
        return self.total < self.total_max


class CallQueue:
    """The calls that wait for their time or their turn, or are in flight."""

    def __init__(self, limits_of: Callable[[str], CallLimits], per_key: int = PER_KEY) -> None:
        self._limits_of = limits_of
        self._per_key = per_key
        self._names: set[str] = set()
        self._value_bytes = 0
        self._timers: list[Queued] = []  # a heap
        self._functions: dict[str, _Function] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._names

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return when `take` may have more calls, even if no delivery ends."""
        times = [now_ms + SLOW_MS for function in self._functions.values() if function.ready]
        return min(times + [StoredCall(first.name).due_ms for first in self._timers[:1]], default=None)

    def add(self, call: StoredCall) -> None:
        """Add a call, unless it is known or the queue is full."""
        if call.name in self._names or len(self._names) >= QUEUED_MAX:
            return
        fields = call.fields()
        value = call.value if self._value_bytes + len(call.value) <= VALUE_BYTES_MAX else b""
        self._names.add(call.name)
        self._value_bytes += len(value)
        heapq.heappush(self._timers, Queued(call.name, fields.to if fields else "", value))

    def take(self, now_ms: int) -> list[Queued]:
        """Return the calls to deliver now. Each counts as in flight until `finish`."""
        end = StoredCall.name_of(now_ms + 1)
        while self._timers and self._timers[0].name < end:
            queued = heapq.heappop(self._timers)
            self._function_of(queued).ready.append(queued)
        taken = []
        for function in self._functions.values():
            while function.ready and function.may_deliver(now_ms):
                queued = function.ready.popleft()
                if function.in_flight[queued.to] < self._per_key:
                    function.in_flight[queued.to] += 1
                    function.total += 1
                    function.recent[queued.name] = now_ms
                    taken.append(queued)
                else:
                    function.blocked[queued.to].append(queued)
        return taken

    def finish(self, queued: Queued) -> None:
        """Forget a call whose delivery has ended."""
        self._names.remove(queued.name)
        self._value_bytes -= len(queued.value)
        function = self._function_of(queued)
        function.total -= 1
        function.recent.pop(queued.name, None)
        function.in_flight[queued.to] -= 1
        if not function.in_flight[queued.to]:
            del function.in_flight[queued.to]
        if blocked := function.blocked.get(queued.to):
            function.ready.append(blocked.popleft())
            if not blocked:
                del function.blocked[queued.to]

    def _function_of(self, queued: Queued) -> _Function:
        name = queued.to.partition("/")[0]
        if name not in self._functions:
            self._functions[name] = _Function(self._limits_of(name).concurrency or 0, self._per_key)
        return self._functions[name]
