"""The checker of `simulated_tables`: decides whether a history of transactions on tables is strictly serializable.

A transaction is the list of its steps, each with the result that the application got. `transaction_history` searches for an
order. At each place, `Replay` repeats the steps on a dictionary, so absent records, the results of queries and unique values count
like any other read. The checker knows nothing about znodes, guards or versions.

    in the history                    in the order
    --------------------------------  ----------------------------------------------------------------------------
    a transaction that writes         follows the end of its handler, and creates no duplicate of a name
    a 409 for a name at the commit    is a moment at which a finished handler of that request would create one
    a record with a lifetime          may be deleted once its lifetime has passed, and does not come back
    a sent call                       is a key that its sender creates, and that its delivery reads and deletes
    a request with Idempotency-Key    has one result. No other execution of that request has an effect

Start with `violation_in`.
"""

import functools
import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from framework.service.keys.saving.state_history import EMPTY, Attempt, Request
from framework.service.keys.transactions import transaction_history
from framework.service.keys.transactions.transaction_history import Transaction
from framework.tables.item_values import ITEMS, groups_of, matches

EXPIRING = "l"
"""A key is the letter of its table and its ID. The records of this table have a lifetime."""

LEFTOVER = "o"
"""Only an older release writes this table, and only that release gives it a lifetime."""

LIFETIME_S = 1.0

EXPIRY_S = LIFETIME_S + 1.1
"""The cell ends lifetimes once a second."""

_FAST_CLOCK = 0.9
"""The clocks of replicas drift."""

TAKEN = b"has this name"


class Fields(NamedTuple):
    """A record. `name` is unique unless it is None, and `by` is the number of the transaction that wrote the record."""

    group: int
    name: str | None
    n: int
    by: int

    def __str__(self) -> str:
        return f"{self.group}:{self.name or ''}:{self.n}:{self.by}"


@functools.lru_cache(4096)
def fields_of(state: str) -> Fields:
    group, name, n, by = state.split(":")
    return Fields(int(group), name or None, int(n), int(by))


class Replay:
    """The tables as one transaction must see them. Each step is a method, which returns the step's result."""

    def __init__(self, states: dict[str, str]) -> None:
        self._stored, self._marks = states, []
        self.writes: dict[str, str] = {}

    def get(self, key: str) -> str:
        return self.writes.get(key) or self._stored.get(key, EMPTY)

    def set(self, key: str, state: str) -> None:
        self.writes[key] = state

    def is_taken(self, key: str, name: str | None) -> bool:
        return name is not None and any(other != key and one.name == name for other, one in self._records(key[0]))

    def exists(self, key: str) -> bool:
        return self.get(key) != EMPTY

    def find(self, table: str, group: int, limit: int | None) -> list[tuple[str, str]]:
        rows = sorted((one.n, key, str(one)) for key, one in self._records(table) if one.group == group)
        return [(key, state) for _, key, state in rows[:limit]]

    def count(self, table: str, group: int) -> int:
        return len(self.find(table, group, None))

    def select(self, filters: tuple[str, ...], limit: int | None) -> list[tuple[str, str]]:
        items = [(key, state) for key, state in self._states(ITEMS) if all(matches(key, state, one) for one in filters)]
        return sorted(items)[:limit]

    def tally(self, filters: tuple[str, ...]) -> int:
        return len(self.select(filters, None))

    def split(self, name: str, filters: tuple[str, ...]) -> Counter[object]:
        return Counter(group for _, state in self.select(filters, None) for group in groups_of(state, name))

    def mark(self) -> None:
        self._marks.append({**self.writes})

    def undo(self) -> None:
        self.writes = self._marks.pop()

    def has_duplicate(self) -> bool:
        records = [(key, state) for key, state in self.writes.items() if key[0] != ITEMS and ":" in state]
        return any(self.is_taken(key, fields_of(state).name) for key, state in records)

    def _records(self, table: str) -> list[tuple[str, Fields]]:
        return [(key, fields_of(state)) for key, state in self._states(table)]

    def _states(self, table: str) -> list[tuple[str, str]]:
        states = (self._stored | self.writes).items()
        return [(key, state) for key, state in states if key[0] == table and state != EMPTY]


@dataclass
class TableTransaction(Transaction):
    """One call of a handler. Each step is the name of a method of `Replay`, its arguments, and its result."""

    steps: list[tuple] = field(default_factory=list)
    began: float = 0.0
    ended: float = math.inf

    def finish(self, now: float, *, is_rejected: bool = False) -> None:
        """Note that the handler has returned, and compute the writes that it asks for."""
        replay = Replay({})
        for method, *arguments, _ in self.steps:
            getattr(replay, method)(*arguments)
        self.ended, self.writes = now, {} if is_rejected else replay.writes

    def fits(self, states: dict[str, str], *, has_duplicate: bool = False) -> bool:
        replay = Replay(states)
        if any(getattr(replay, method)(*arguments) != result for method, *arguments, result in self.steps):
            return False
        return bool(self.writes and replay.has_duplicate()) == has_duplicate


@dataclass
class _Refusal(Transaction):
    """The service's 409, which does not name its execution."""

    candidates: list[TableTransaction] = field(default_factory=list)

    def fits(self, states: dict[str, str]) -> bool:
        return any(one.fits(states, has_duplicate=True) for one in self.candidates)


def violation_in(requests: list[Request]) -> str | None:
    """Return what is wrong with a history, or None."""
    translated = []
    for request in requests:
        executions = [one for attempt in request.attempts for one in attempt.executions]
        results = sum(one.acknowledged < math.inf for one in executions)
        results += any(TAKEN in attempt.problem for attempt in request.attempts)
        if request.has_key and results > 1:
            return f"{request} has two results"
        attempts = [*_attempts_of(request, executions, is_decided=request.has_key and results > 0)]
        translated.append(Request(request.number, request.item, request.kind, request.has_key, attempts))
        translated += _expiries_of(request, executions)
    return transaction_history.violation_in(translated)


def _attempts_of(request: Request, executions: list[TableTransaction], *, is_decided: bool) -> Iterator[Attempt]:
    """Give each execution an attempt of its own, which begins at the earliest moment of its effect."""
    for attempt in request.attempts:
        is_refused = TAKEN in attempt.problem
        for one in attempt.executions:
            if one.acknowledged < math.inf or not (is_decided or is_refused):
                yield Attempt(one.ended if one.writes else attempt.called, attempt.returned, attempt.told, [one])
        if is_refused:
            called, candidates = attempt.called, attempt.executions
            if request.has_key:
                called, candidates = request.attempts[0].called, executions
            yield Attempt(called, executions=[_Refusal(-1, acknowledged=attempt.returned, candidates=candidates)])
        elif attempt.told == "applied":
            yield Attempt(attempt.called, attempt.returned, "applied")


def _expiries_of(request: Request, executions: list[TableTransaction]) -> Iterator[Request]:
    for one in executions:
        for key, state in one.writes.items():
            if key[0] in (EXPIRING, LEFTOVER) and state != EMPTY:
                expiry = Transaction(-1, {key: state}, {key: EMPTY})
                attempt = Attempt(one.ended + _FAST_CLOCK * LIFETIME_S, executions=[expiry])
                yield Request(request.number, key, "expiry", False, [attempt])
