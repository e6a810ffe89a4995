"""Shares are even, few shards move, and each moves at the right time."""

import itertools
import math
from collections import Counter
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from synod.base import BadArguments
from synod.formats.services import Table
from synod.framework.shards import Planner, plan

NAMES = ("", *"abcde")
weights = st.dictionaries(
    st.sampled_from(NAMES), st.sampled_from([0, 0, 1, 100, 100, 100, 150, 0.1, 1 / 3]) | st.floats(0, 1e9), max_size=5
)
tables = st.lists(st.sampled_from([None, *NAMES]), min_size=1, max_size=40).map(Table.of)


def owners(table: Table) -> list[str | None]:
    return [table.owner_of(shard) for shard in range(table.count)]


def moves(old: Table, new: Table) -> int:
    return sum(one != two for one, two in zip(owners(old), owners(new), strict=True))


@given(tables, weights)
def test_shares_are_even_and_the_fewest_shards_move(table, weights):
    """Each share is the exact one, rounded; no shard is forgotten; no other table with such shares has fewer moves."""
    planned = plan(table, weights)
    lasting = {name: Fraction(weight) for name, weight in weights.items() if weight}
    if not lasting:
        assert planned == table
        return
    exact = {name: table.count * weight / sum(lasting.values()) for name, weight in lasting.items()}
    shares, before = Counter(owners(planned)), Counter(owners(table))
    assert shares.keys() <= lasting.keys()
    assert all(shares[name] in (math.floor(share), math.ceil(share)) for name, share in exact.items())
    fewest = min(
        sum(max(0, share - before[name]) for name, share in zip(exact, rounded, strict=True))
        for rounded in itertools.product(*({math.floor(share), math.ceil(share)} for share in exact.values()))
        if sum(rounded) == table.count
    )
    assert moves(table, planned) == fewest
    assert plan(planned, weights) is planned
    assert plan(table, dict(reversed(weights.items()))) == planned


@pytest.mark.parametrize("weight", [-1, math.nan, math.inf])
def test_impossible_weights_are_refused(weight):
    """A planner that takes them would give all shards to one instance, or to none."""
    planner = Planner(Table.of("aabb"))
    planner.heard({"a": 1, "b": 1}, 0)
    with pytest.raises(BadArguments, match="weight of b"):
        planner.heard({"a": 1, "b": weight}, 1)
    with pytest.raises(BadArguments, match="weight of b"):
        plan(Table.of("aabb"), {"a": 1, "b": weight})
    assert planner.wake_at is None


class Service:
    """A planner with its cell: what it asks for is stored at once."""

    def __init__(self, table: Table) -> None:
        self.planner = Planner(table)
        self.table = table
        self.now = 0.0
        self.moved = Counter()
        self.changes: list[float] = []

    def hear(self, *names: str, leaving: str = "", after: float = 0.0) -> None:
        """Let time pass, and then report which instances live."""
        self.run_until(self.now + after)
        self.planner.heard({name: 100 * (name != leaving) for name in names}, self.now)
        self.run_until(self.now)

    def run_until(self, end: float) -> None:
        while (at := self.planner.wake_at) is not None and at <= end:
            self.now = max(self.now, at)
            table = self.planner.next(self.now)
            assert table is not None
            self.moved.update(shard for shard, owner in enumerate(owners(self.table)) if owner != table.owner_of(shard))
            self.changes.append(self.now)
            self.table = table
            self.planner.stored(table)
        self.now = end

    def shares(self) -> dict[str | None, int]:
        return dict(Counter(owners(self.table)))


def test_instances_that_start_together_get_equal_shares():
    """The first table waits for 1 s, so that the first instance does not get all shards and lose them again."""
    service = Service(Table.empty(256))
    assert service.planner.wake_at is None
    service.hear("a")
    service.hear("a", "b", after=0.5)
    service.hear("a", "b", "c", after=0.4)
    assert service.shares() == {None: 256}
    service.run_until(60)
    assert service.changes == [1.0]
    assert sorted(service.shares().values()) == [85, 85, 86]


def test_a_dead_instances_shards_are_given_away_at_once():
    """Its keys have no owner: each second without one is a second without writes."""
    service = Service(plan(Table.empty(256), {"a": 1, "b": 1, "c": 1}))
    service.hear("a", "b", "c", after=100)
    service.hear("a", "b", after=100)
    assert service.changes == [200.0]
    assert service.shares() == {"a": 128, "b": 128}


def test_a_leaving_instances_shards_are_given_away_at_once():
    """It has weight 0, and still answers what it has begun."""
    service = Service(plan(Table.empty(256), {"a": 1, "b": 1, "c": 1}))
    service.hear("a", "b", "c", after=100)
    service.hear("a", "b", "c", leaving="c", after=100)
    assert service.shares() == {"a": 128, "b": 128}


def test_the_last_instance_keeps_its_shards_while_it_leaves():
    """No other instance could serve them. A new instance gets them when it comes."""
    service = Service(Table.of("a" * 256))
    service.hear("a", after=100)
    service.hear("a", leaving="a", after=100)
    assert service.shares() == {"a": 256}
    service.hear("a", "b", leaving="a", after=10)
    service.run_until(service.now + 1)
    assert service.shares() == {"b": 256}


def test_a_new_instance_gets_its_share_when_all_is_quiet():
    """Not at once, since in a deploy an old instance is about to leave."""
    service = Service(plan(Table.empty(256), {"a": 1, "b": 1, "c": 1}))
    service.hear("a", "b", "c")
    service.hear("a", "b", "c", "d", after=100)
    service.run_until(104.9)
    assert service.changes == []
    service.run_until(200)
    assert service.changes == [105.0]
    assert set(service.shares().values()) == {64}
    assert sum(service.moved.values()) == 64


def test_an_instance_that_never_rests_does_not_prevent_balance():
    """One that ends and starts again all the time must not leave a new one without shards."""
    service = Service(plan(Table.empty(256), {"a": 1, "b": 1}))
    service.hear("a", "b")
    for _ in range(200):
        service.hear("a", "b", "c", "restless", after=2)
        service.hear("a", "b", "c", after=2)
    assert service.changes[0] == 302
    assert service.shares()["c"] >= 64


def test_a_table_that_was_not_stored_is_asked_for_again():
    """A write to the cell can fail; another planner's table can be there instead."""
    planner = Planner(Table.of("aabb"))
    planner.heard({"b": 1}, 7)
    assert planner.wake_at == 7
    assert planner.next(6.9) is None
    assert planner.next(7) == planner.next(8) == Table.of("bbbb")
    planner.stored(Table.of("bbbb"))
    assert planner.next(8) is planner.wake_at is None


@given(
    count=st.sampled_from([256, 1024]),
    size=st.integers(1, 12),
    surge=st.integers(1, 4),
    step=st.floats(0, 4.9),
    order=st.randoms(use_true_random=False),
)
def test_a_rolling_deploy_moves_each_shard_once(count, size, surge, step, order):
    """New instances come before old ones leave, so each shard goes from an old one straight to a new one."""
    old = [f"old-{number}" for number in range(size)]
    new = [f"new-{number}" for number in range(size)]
    order.shuffle(old)
    order.shuffle(new)
    service = Service(plan(Table.empty(count), dict.fromkeys(old, 100)))
    service.hear(*old)
    living = list(old)
    service.run_until(100)
    while old:
        while new and len(living) < size + surge:
            living.append(new.pop())
            service.hear(*living, after=step)
        leaving = old.pop()
        service.hear(*living, leaving=leaving, after=step)
        living.remove(leaving)
        service.hear(*living, after=step)
    service.run_until(service.now + 1_000)
    assert {*service.moved.values()} == {1}
    assert len(service.moved) == count
    assert max(service.shares().values()) - min(service.shares().values()) <= 1
