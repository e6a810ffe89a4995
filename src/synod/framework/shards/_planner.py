"""Assigning shards to instances, and deciding when the assignment changes. The code is pure and deterministic.

`plan` computes a table in which each instance has exactly its weighted share, with as few moves as possible. `Planner` decides
when a new table is due:

    shards                                        are moved
    --------------------------------------------  ------------------------------------------------------------------
    whose owner is gone, or has weight 0          immediately, to the instances that are furthest below their share
    the same, when no shard has another owner     1 s after the first instance has joined, so that instances that
                                                  start together get equal shares
    of an instance that has more than its share   when no instance has joined, left or changed its weight for 5 s,
                                                  and after 5 minutes at the latest

In a rolling deploy, the shards of each old instance therefore go directly to new instances, and each shard moves only once.

Shards do not move by load, and their number is fixed while instances run.
"""

import heapq
import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Final

from synod.base import BadArguments
from synod.formats.services import Table

GATHER_S: Final = 1.0
"""Time from the first instance's arrival to the first table."""

QUIET_S: Final = 5.0
"""Time without a change of the instances after which shards move for balance. Longer than the steps of usual deploys."""

UNREST_S_MAX: Final = 300.0
"""Maximum time that a move for balance waits, so that an instance in a crash loop does not prevent it."""


def plan(table: Table, weights: Mapping[str, float]) -> Table:
    """Return the table in which each instance has its share, with as few moves as possible.

    A share is proportional to the weight, and rounded up or down. An instance of weight 0 is leaving and has none. But if
    no instance has a weight above 0, the table stays as it is, since no other instance could serve the shards.

    Args:
        table: the present table.
        weights: the weight of each live instance.

    Raises:
        BadArguments: a weight is negative or no finite number.
    """
    return _assign(table, weights, may_take=True)


def give_away(table: Table, weights: Mapping[str, float]) -> Table:
    """Return the table in which only shards with no owner of positive weight have moved. Arguments and errors are as in `plan`."""
    return _assign(table, weights, may_take=False)


def check_weights(weights: Mapping[str, float]) -> None:
    """Raise `BadArguments` if a weight is negative or no finite number."""
    for name, weight in weights.items():
        if not (math.isfinite(weight) and weight >= 0):
            raise BadArguments(f"the weight of {name} must be a finite, non-negative number, got {weight!r}")


def _assign(table: Table, weights: Mapping[str, float], *, may_take: bool) -> Table:
    check_weights(weights)
    lasting = {name: weight for name, weight in sorted(weights.items()) if weight > 0}
    if not lasting:
        return table
    owners = [table.owner_of(shard) for shard in range(table.count)]
    owned: dict[str, list[int]] = {name: [] for name in lasting}
    free: list[int] = []
    for shard, owner in enumerate(owners):
        (free if owner is None else owned.get(owner, free)).append(shard)
    shares = _shares({name: len(shards) for name, shards in owned.items()}, lasting, table.count)
    if may_take:
        for name, share in shares.items():
            free += owned[name][share:]
    if not free:
        return table
    # The instance that lacks the most shards gets the next one.
    lacking = [(len(owned[name]) - share, name) for name, share in shares.items() if len(owned[name]) < share]
    heapq.heapify(lacking)
    for shard in free:
        lack, name = lacking[0]
        owners[shard] = name
        if lack < -1:
            heapq.heapreplace(lacking, (lack + 1, name))
        else:
            heapq.heappop(lacking)
    return Table.of(owners)


def _shares(owned: Mapping[str, int], weights: Mapping[str, float], count: int) -> dict[str, int]:
    """Return how many shards each instance should have: its exact share, rounded so that the fewest shards move."""
    exact = {name: Fraction(weight) for name, weight in weights.items()}
    total = sum(exact.values())
    shares = {name: math.floor(count * weight / total) for name, weight in exact.items()}
    rest = count - sum(shares.values())
    # Rounding up saves a move where an instance has more than the share rounded down. Otherwise the instance with the
    # fewest shards goes first: a new one rather than one that may leave soon, in a deploy.
    fractional = [name for name, weight in exact.items() if (count * weight / total).denominator > 1]
    fractional.sort(key=lambda name: (owned[name] <= shares[name], owned[name], name))
    for name in fractional[:rest]:
        shares[name] += 1
    return shares


class Planner:
    """Decides when the table of a service changes, and to what.

    Report the live instances with `heard`, and the table in the cell with `stored`. At the time `wake_at`, write the table that
    `next` returns. `next` returns the same table until it is reported as stored, so a failed write is simply retried.

    An instance with weight 0 loses its shards immediately, provided that another instance can take them. All times are seconds on
    one monotonic clock.

    Args:
        table: what the cell has, or `Table.empty(count)`.
        gather_s: time from the first instance's arrival to the first table; 0 if no others are expected.
    """

    __slots__ = ("_came", "_changed_at", "_due", "_gather_s", "_table", "_uneven_since", "_weights")

    def __init__(self, table: Table, *, gather_s: float = GATHER_S) -> None:
        self._table = table
        self._gather_s = gather_s
        self._weights: dict[str, float] = {}
        self._came: dict[str, float] = {}
        self._changed_at = 0.0
        self._uneven_since: float | None = None
        self._due: list[tuple[float, Table]] = []

    @property
    def wake_at(self) -> float | None:
        """When `next` must be called, which may be in the past; None while no change is planned."""
        return min((at for at, _ in self._due), default=None)

    def heard(self, weights: Mapping[str, float], now: float) -> None:
        """Record the weights of all live instances.

        Raises:
            BadArguments: a weight is negative or no finite number; the planner keeps the weights that it has.
        """
        if weights == self._weights:
            return
        check_weights(weights)
        self._weights = dict(weights)
        self._came = {name: self._came.get(name, now) for name, weight in weights.items() if weight}
        self._changed_at = now
        self._replan()

    def stored(self, table: Table) -> None:
        """Take note of the table that the cell has, whichever instance has written it."""
        self._table = table
        self._replan()

    def next(self, now: float) -> Table | None:
        """Return the table to write now, or None if no change is due."""
        return next((table for at, table in reversed(self._due) if at <= now), None)

    def _replan(self) -> None:
        given = give_away(self._table, self._weights)
        balanced = plan(self._table, self._weights)
        self._due = []
        if given != self._table:
            is_first = not any(self._table.shards_of(name) for name in self._came)
            self._due.append((min(self._came.values()) + self._gather_s if is_first else self._changed_at, given))
        if balanced == given:
            self._uneven_since = None
            return
        if self._uneven_since is None:
            self._uneven_since = self._changed_at
        self._due.append((min(self._changed_at + QUIET_S, self._uneven_since + UNREST_S_MAX), balanced))
