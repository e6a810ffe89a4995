"""Counts the requests of one worker by operation, for its report to operators.

`formats.state._operation_counts` describes the counts. Every request pays for `Statistics.count`, so it does little.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from synod.formats.services import BUCKETS, CAUSES_MAX, ERROR, KEY_CHARS_MAX, OK, SECONDS
from synod.formats.state import (
    OPERATION_BOUNDS_S,
    OPERATION_COUNTS,
    OPERATIONS_MAX,
    OTHER_OPERATIONS,
    OperationCounts,
    WorkerLoad,
)
from synod.framework.http.registry import Counts, Rates

_FAILURE_SHOWN_S: Final = 60.0
"""How long failures stay in the report. Without further requests, nothing else would end the finding about them."""


@dataclass(slots=True)
class _Operation:
    name: str
    counts: list[float] = field(default_factory=lambda: [0] * OPERATION_COUNTS)
    failures_in_a_row: int = 0
    causes: dict[str, float] = field(default_factory=dict)  # when each type was last seen; the latest is last


class Statistics:
    """Use it on the event loop, and call `close` at the end.

    All operations are reported from the start. Prometheus would miss the first requests of a counter that appears with them.

    Args:
        operations: the names of the worker's operations; none for a single function.
        function: the name of the single function.
    """

    def __init__(self, operations: Sequence[str], function: str) -> None:
        self._now = asyncio.get_running_loop().time
        named = [_Operation(name) for name in operations[: OPERATIONS_MAX - 1]]
        other = _Operation(OTHER_OPERATIONS if operations else function[:KEY_CHARS_MAX])
        self._by_name: dict[str | None, _Operation] = dict.fromkeys([None, *operations], other)
        self._by_name.update((operation.name, operation) for operation in named)
        self._reported = named if operations and len(named) == len(operations) else [*named, other]
        self._rates = Rates(self._totals)

    def count(self, operation: str | None, outcome: int, seconds: float, cause: str = "") -> None:
        """Count a request that has ended.

        Args:
            operation: None for a single function.
            outcome: its position in the counts.
            seconds: for which the request was in this worker.
            cause: of an `ERROR`, such as the type of its exception.
        """
        counted = self._by_name[operation]
        counted.counts[outcome] += 1
        counted.counts[SECONDS] += seconds
        counted.counts[BUCKETS + bisect_left(OPERATION_BOUNDS_S, seconds)] += 1
        if outcome == OK:
            counted.failures_in_a_row = 0
        elif outcome == ERROR:
            counted.failures_in_a_row += 1
            cause = cause[:KEY_CHARS_MAX]
            others = [(name, at) for name, at in counted.causes.items() if name != cause]
            counted.causes = dict([*others, (cause, self._now())][-CAUSES_MAX:])

    def failures_in_a_row(self, operation: str | None) -> int:
        """Return how many requests of an operation have failed since its last success."""
        return self._by_name[operation].failures_in_a_row

    def load(self, running: int) -> WorkerLoad:
        """Return the worker's sums, without the counts of each operation."""
        failed = sum(operation.counts[ERROR] for operation in self._reported)
        returned = sum(operation.counts[OK] for operation in self._reported)
        return WorkerLoad(running, int(returned + failed), int(failed))

    def report(self, running: int) -> WorkerLoad:
        """Return all that the worker tells operators. It stops changing a minute after the last request."""
        return self.load(running)._replace(operations=[*map(self._describe, self._reported)])

    def _describe(self, operation: _Operation) -> OperationCounts:
        since = self._now() - _FAILURE_SHOWN_S
        causes = sorted(name for name, at in operation.causes.items() if at >= since)
        return OperationCounts(
            operation.name,
            [round(count, 6) for count in operation.counts],
            self._rates.per_second(operation.name, operation.counts),
            operation.failures_in_a_row if causes else 0,
            causes,
        )

    def _totals(self) -> Counts:
        return {operation.name: [*operation.counts] for operation in self._reported}

    def close(self) -> None:
        """Stop measuring the rates."""
        self._rates.close()
