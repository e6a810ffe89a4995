"""Tracks whether the injected faults leave a majority, so that the report can explain a gap between responses.

Faults overlap on purpose, and often no cell could respond. A process counts once it has responded to one status request, because
on a busy machine the next fault often kills it before it has started. From then on only injected faults count, so that a cell that
is stuck cannot excuse itself. Lossy links and slow disks count as working.
"""

import contextlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import pairwise

from ._history import Record
from ._network import Link


class Outages:
    """The links that are cut, and the running replicas that a fault keeps from voting."""

    def __init__(self) -> None:
        self._faults: Counter[int | Link] = Counter()

    @contextlib.contextmanager
    def of(self, *parts: int | Link) -> Iterator[None]:
        """Count these replicas or links as unusable while the body runs."""
        self._faults.update(parts)
        try:
            yield
        finally:
            self._faults.subtract(parts)

    def leave_majority(self, *, voters: Collection[int], running: Collection[int]) -> bool:
        """Whether some voter can exchange messages with a majority of the voters, including itself."""
        usable = [i for i in voters if i in running and not self._faults[i]]
        return any(
            sum(not self._faults[a, b] and not self._faults[b, a] for b in usable) > len(voters) // 2 for a in usable
        )


def majority_periods_us(records: Iterable[Record], *, start_us: int, end_us: int) -> list[int] | None:
    """Return the length of each period with a majority between two times; None if the history does not record that."""
    changes = [(record["at"], record["available"]) for record in records if record.get("event") == "majority"]
    if not changes:
        return None
    periods = pairwise([*changes, (end_us, False)])
    lengths = [min(until, end_us) - max(since, start_us) for (since, available), (until, _) in periods if available]
    return [length for length in lengths if length > 0]
