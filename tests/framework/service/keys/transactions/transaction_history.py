"""The checker of `simulated_transactions`: decides whether a history is strictly serializable.

It searches for one order of all transactions, on all keys, that agrees with real time and explains every state that they
have read. Unlike `synod.sim.serializable`, it gets no order from the cell, and states may repeat, as an absent key's does.

Requests and attempts are those of `state_history`. Each call of the handler, also after a restart, is a `Transaction`:

    the transaction                                       its place in the order
    ----------------------------------------------------  ---------------------------------------------------------
    was acknowledged, even with a 4xx status              between the start of its attempt and the acknowledgment
    belongs to an attempt that was told "not applied"     none
    is any other                                          any after the start of its attempt, or none

Of the transactions of one request, at most one writes. Start with `violation_in`.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from framework.service.keys.saving.state_history import EMPTY, Request


@dataclass
class Transaction:
    """One call of a handler: the state in which it has found each key, and the states that it has asked to commit."""

    number: int
    reads: dict[str, str] = field(default_factory=dict)
    writes: dict[str, str] = field(default_factory=dict)
    acknowledged: float = math.inf

    def fits(self, states: dict[str, str]) -> bool:
        """Return whether these states explain what it has read."""
        return all(states.get(key, EMPTY) == state for key, state in self.reads.items())


class Operation(NamedTuple):
    """At most one candidate commits, after the time beside it. If `returned` is finite, one has committed by then."""

    request: Request
    candidates: list[tuple[float, Transaction]]
    returned: float


def violation_in(requests: Iterable[Request]) -> str | None:
    """Return what is wrong with a history, or None."""
    operations: list[Operation] = []
    for request in requests:
        told = [
            attempt.told
            for attempt in request.attempts
            for transaction in attempt.executions
            if transaction.writes and transaction.acknowledged < math.inf
        ]
        if len(told) > 1:
            return f"{request} was applied twice"
        if "not applied" in told:
            return f'{request} was told "not applied", but was applied'
        operations += _operations_of(request)
    return _unexplained(sorted(operations, key=lambda operation: operation.returned))


def _operations_of(request: Request) -> Iterator[Operation]:
    writers = []
    for attempt in request.attempts:
        for transaction in attempt.executions:
            if transaction.writes and attempt.told != "not applied":
                writers.append((attempt.called, transaction))
            elif transaction.acknowledged < math.inf:
                yield Operation(request, [(attempt.called, transaction)], transaction.acknowledged)
    certain = [(called, transaction) for called, transaction in writers if transaction.acknowledged < math.inf]
    times = [attempt.returned for attempt in request.attempts if attempt.told == "applied"]
    times += [transaction.acknowledged for _, transaction in certain]
    yield Operation(request, certain or writers, min(times, default=math.inf))


def _unexplained(operations: list[Operation]) -> str | None:
    """Search for an order. If there is none, describe where the longest attempt has ended."""
    certain = sum(operation.returned < math.inf for operation in operations)
    positions = [(0, ())]  # the operations that have committed, as bits, and the states after them
    visited, furthest = set(positions), positions[0]
    while positions:
        done, items = positions.pop()
        due = (~done & (done + 1)).bit_length() - 1  # of the others, the one that returned first
        if due >= certain:
            return None
        furthest, states = max(furthest, (due, items)), dict(items)
        moves = [
            (index, transaction.writes)
            for index in range(due, len(operations))
            if not done >> index & 1
            for called, transaction in operations[index].candidates
            if called <= operations[due].returned and transaction.fits(states)
        ]
        reads = [(index, writes) for index, writes in moves if not writes]
        for index, writes in reads[:1] or reversed(moves):  # it never hurts to order a read as early as possible
            position = (done | 1 << index, tuple(sorted((states | writes).items())))
            if position not in visited:
                visited.add(position)
                positions.append(position)
    stuck = operations[furthest[0]]
    return (
        f"not serializable: the states come to {dict(furthest[1])}, and then {stuck.request} fits nowhere. It returned at "
        f"{stuck.returned:.3f} s with {stuck.candidates}"
    )
