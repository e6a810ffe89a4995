"""The outcome of a run."""

from dataclasses import dataclass

from synod.base import Micros


class Violation(Exception):
    """A checker, or a call of `Simulation.violated`, found that a guarantee was broken."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of running one seed.

    Attributes:
        seed: The seed of the run.
        violation: What went wrong, or `None` if the run passed.
        trace: A hash of all events, in order. Two runs with the same trace were identical.
        faults: How often each fault, and each other counted event, occurred.
        virtual: The simulated time, in microseconds.
        seconds: The CPU time of the run.
        operations: The number of client operations that got a response.
        slots: The number of log slots that were applied.

    Example:
        ```python
        outcome = run(scenario, seed=7)
        print(outcome.violation, outcome.faults)
        ```
    """

    seed: int
    violation: str | None
    trace: str
    faults: dict[str, int]
    virtual: Micros
    seconds: float
    operations: int
    slots: int
