"""The outcome of a run."""

from __future__ import annotations

from dataclasses import dataclass

from synod.base import Micros


class Violation(Exception):
    """A checker found that the system broke a guarantee."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of running one seed.

    Args:
        violation: what went wrong, or None.
        trace: a hash of all events, in order.
        faults: how often each fault, and each other counted event, occurred.
        virtual: the simulated time, in microseconds.
        seconds: the CPU time of the run.
        operations: the number of client operations that got a response.
        slots: the number of log slots that were applied.
    """

    seed: int
    violation: str | None
    trace: str
    faults: dict[str, int]
    virtual: Micros
    seconds: float
    operations: int
    slots: int
