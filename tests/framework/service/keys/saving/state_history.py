"""The checker of `simulated_world`: decides whether one order of each key's writes explains everything that callers were told.

It knows only what the application and its callers can see, and nothing about znodes:

    request     what a caller wants. With an `Idempotency-Key`, the caller sends it several times
    attempt     one HTTP exchange of a request
    execution   one call of the handler. An instance may repeat a forwarded attempt, so an attempt can have several
    step        a change of the state that an execution has handed to the service, with the state before and after

A step was *certainly* applied if a response or `Run.save` has acknowledged it. It was *not* applied if its attempt got
"not applied", or if another execution of its request was acknowledged. Otherwise it *may* have been applied. A change that
precedes a status of 400 or above is no step, so no order explains a state that contains it.

Start with `violation_in`. The search is that of `synod.sim.linearizable`, for a register whose values can repeat.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

EMPTY = "{}"

Told = Literal["unknown", "not applied", "applied", "response"]
"""What an attempt was told. "applied" is the service's 409 for a retry, and "response" comes from the application."""


@dataclass
class Execution:
    """One call of the handler. `states` has the state that it loaded, followed by the state after each step."""

    number: int
    states: list[str]
    acknowledged: dict[int, float] = field(default_factory=dict)
    """When each step, counted from 1, was first acknowledged. Step 0 is the load of a request that changes nothing."""

    def acknowledge(self, steps: Iterable[int], now: float) -> None:
        for step in steps:
            self.acknowledged.setdefault(step, now)


@dataclass
class Attempt:
    called: float
    returned: float = math.inf
    told: Told = "unknown"
    executions: list[Execution] = field(default_factory=list)
    problem: bytes = b""
    """The body of a response that comes from the service."""


@dataclass
class Request:
    number: int
    item: str
    kind: str
    has_key: bool
    attempts: list[Attempt] = field(default_factory=list)

    def __str__(self) -> str:
        return f"request {self.number} ({self.kind} of {self.item})"


class Effect(NamedTuple):
    """One way in which an operation can take effect, at some time after `called`."""

    called: float
    before: str
    after: str


class Operation(NamedTuple):
    """At most one of its effects happens. If `returned` is finite, exactly one has happened by then."""

    request: Request
    effects: tuple[Effect, ...]
    returned: float


def violation_in(requests: Iterable[Request]) -> str | None:
    """Return what is wrong with a history, or None."""
    by_item: dict[str, list[Operation]] = {}
    for request in requests:
        if (contradiction := _contradiction_in(request)) is not None:
            return contradiction
        by_item.setdefault(request.item, []).extend(_operations_of(request))
    return next(filter(None, map(_unexplained, by_item.values())), None)


def _contradiction_in(request: Request) -> str | None:
    applied = [(attempt, one) for attempt in request.attempts for one in attempt.executions if 1 in one.acknowledged]
    if len(applied) > 1:
        return f"applied twice: {request} was acknowledged with {[one.states[1] for _, one in applied]}"
    if applied and applied[0][0].told == "not applied":
        return f'{request} was told "not applied", but has saved {applied[0][1].states[1]}'
    return None


def _operations_of(request: Request) -> Iterator[Operation]:
    possible = [
        (attempt.called, one)
        for attempt in request.attempts
        if attempt.told != "not applied"
        for one in attempt.executions
    ]
    for called, one in possible:
        if 0 in one.acknowledged:
            yield Operation(request, (Effect(called, one.states[0], one.states[0]),), one.acknowledged[0])
    writers = [(called, one) for called, one in possible if 1 in one.acknowledged] or possible
    confirmed = [attempt.returned for attempt in request.attempts if attempt.told == "applied"]
    first_steps = tuple(Effect(called, *one.states[:2]) for called, one in writers if len(one.states) > 1)
    returned = min([*confirmed, *(one.acknowledged.get(1, math.inf) for _, one in writers)], default=math.inf)
    yield Operation(request, first_steps, returned)
    for (
        called,
        one,
    ) in writers:  # the states between steps are unique, so a later step can only follow its own first one
        for step in range(2, len(one.states)):
            effect = Effect(called, *one.states[step - 1 : step + 1])
            yield Operation(request, (effect,), one.acknowledged.get(step, math.inf))


def _unexplained(operations: list[Operation]) -> str | None:
    """Search for an order of one key's operations. If there is none, describe where the longest attempt has ended."""
    operations = sorted(operations, key=lambda operation: operation.returned)
    certain = sum(operation.returned < math.inf for operation in operations)
    by_state: dict[str, list[tuple[int, Effect]]] = {}
    for index, operation in enumerate(operations):
        for effect in operation.effects:
            by_state.setdefault(effect.before, []).append((index, effect))
    positions = [(0, EMPTY)]  # the operations that have taken effect, as bits, and the state after them
    visited = set(positions)
    furthest = (0, EMPTY)
    while positions:
        done, state = positions.pop()
        due = (~done & (done + 1)).bit_length() - 1  # of the others, the one that returned first
        if due >= certain:
            return None
        furthest = max(furthest, (due, state))
        moves = [
            (done | 1 << index, effect.after)
            for index, effect in by_state.get(state, ())
            if not done >> index & 1 and effect.called <= operations[due].returned
        ]
        reads = [
            move
            for move in moves
            if move[1] == state and len(operations[(move[0] ^ done).bit_length() - 1].effects) == 1
        ]
        for move in reads[:1] or moves:  # it never hurts to order a read as early as possible
            if move not in visited:
                visited.add(move)
                positions.append(move)
    stuck = operations[furthest[0]]
    return (
        f"not linearizable: the state comes to {furthest[1]}, and then {stuck.request} fits nowhere. It returned at "
        f"{stuck.returned:.3f} s with {list(stuck.effects)}"
    )
