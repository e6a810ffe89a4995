"""When an instance counts as lost before its session is over: the rules, without a clock."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from synod.formats.services import Instance
from synod.framework.shards import ProbeResult
from synod.framework.shards._failure_detector import (
    SETTLE_S,
    TICK_S,
    WATCHERS,
    FailureVerdict,
    ProbeHistory,
    lost_among,
    ring_of,
    watched_by,
)

MACHINES = st.lists(st.integers(1, 6), min_size=1, max_size=8)
"""The number of instances of each machine."""


def instances_of(machines: list[int]) -> list[Instance]:
    return [
        Instance(f"m{machine}-{number}", f"10.0.0.{machine}:{4000 + number}")
        for machine, count in enumerate(machines)
        for number in range(count)
    ]


def suspicions_of(ring: tuple[str, ...], dead: set[str]) -> dict[str, frozenset[str]]:
    """What the living say when these have died."""
    return {name: dead & frozenset(watched_by(ring, name)) for name in ring if name not in dead}


class Asking:
    """One instance that asks others, with a clock of its own."""

    def __init__(self, *names: str) -> None:
        self.names = names
        self.evidence = ProbeHistory()
        self.now = 1000.0

    def run(self, seconds: float, reply: ProbeResult | None, *, step: float = TICK_S) -> frozenset[str]:
        """Let time pass while each question brings this reply, or none; return the suspects."""
        end = self.now + seconds
        while self.now < end - 1e-6:
            self.now += step
            for name in self.evidence.tick(self.names, self.now):
                if reply is not None:
                    self.evidence.heard(name, reply)
        return self.evidence.suspects


def test_an_instance_that_refuses_connections_is_soon_a_suspect():
    """0.3 s of refusals are enough, one refusal is not; an answer takes the suspicion back."""
    asking = Asking("b")
    assert not asking.run(5.0, ProbeResult.ANSWERED)
    assert not asking.run(0.3, ProbeResult.REFUSED)
    assert asking.run(0.5, ProbeResult.REFUSED) == {"b"}
    assert not asking.run(0.5, ProbeResult.ANSWERED)


def test_an_instance_that_does_not_answer_for_a_second_is_a_suspect():
    asking = Asking("b", "c")
    assert not asking.run(5.0, ProbeResult.ANSWERED)
    assert not asking.run(0.9, None)
    assert asking.run(0.5, None) == {"b", "c"}


def test_an_instance_that_was_late_itself_suspects_none():
    """After a pause, or on a machine where it always runs late, silence shows nothing yet."""
    asking = Asking("b")
    asking.run(1.0, ProbeResult.ANSWERED)
    assert not asking.run(60.0, None, step=60.0)
    assert not asking.run(3.0, None, step=0.5)


def test_a_failure_on_this_machine_says_nothing():
    """Without free file descriptors, all questions fail; a suspicion that there was stays."""
    asking = Asking("b")
    assert not asking.run(10.0, ProbeResult.UNRELATED)
    assert asking.run(1.0, ProbeResult.REFUSED) == {"b"}
    assert asking.run(10.0, ProbeResult.UNRELATED) == {"b"}


def test_an_instance_asks_four_times_a_second_at_most():
    """The cost of a living instance: one question each 0.25 s, however often it ticks."""
    evidence = ProbeHistory()
    asked = 0
    for tick in range(1000):
        for name in evidence.tick(["b"], tick * 0.01):
            asked += 1
            evidence.heard(name, ProbeResult.ANSWERED)
    assert asked <= 41


@given(MACHINES)
def test_each_instance_watches_and_is_watched_by_three(machines):
    """So the cost for each does not grow with their number."""
    ring = ring_of(instances_of(machines))
    expected = min(WATCHERS, len(ring) - 1)
    watched = Counter(name for watcher in ring for name in watched_by(ring, watcher))
    assert all(watched[name] == len(set(watched_by(ring, name))) == expected for name in ring)
    assert all(name not in watched_by(ring, name) for name in ring)


@given(MACHINES.filter(lambda machines: len(machines) > 1))
def test_a_lost_machine_is_noticed(machines):
    """Its instances do not watch each other alone, unless it has more than half of all."""
    everyone = instances_of(machines)
    ring = ring_of(everyone)
    for machine, count in enumerate(machines):
        dead = {each.name for each in everyone if each.address.startswith(f"10.0.0.{machine}:")}
        lost = lost_among(ring, suspicions_of(ring, dead))
        assert lost == dead or (lost < dead and 2 * count > len(ring))


@given(MACHINES, st.data())
def test_one_instance_alone_moves_no_shards_of_others(machines, data):
    """Whatever one of three or more says, such as one that is cut off, slow or wrong."""
    ring = ring_of(instances_of(machines))
    liar = data.draw(st.sampled_from(ring))
    if len(ring) > 2:
        assert not lost_among(ring, {liar: frozenset(ring)})


@given(MACHINES, st.data())
def test_never_more_than_half_of_the_instances_count_as_lost(machines, data):
    """If the network is cut, or all instances answer late, no shard moves."""
    ring = ring_of(instances_of(machines))
    said = {name: data.draw(st.frozensets(st.sampled_from(ring))) for name in ring}
    assert 2 * len(lost_among(ring, said)) <= len(ring)
    assert not lost_among(ring, {name: frozenset(ring) for name in ring})


def test_a_lost_one_of_three_counts_as_lost_at_once():
    verdict = FailureVerdict()
    verdict.heard(("a", "b", "c"), {"a": {"c"}}, 0.0)
    assert not verdict.lost(100.0)
    verdict.heard(("a", "b", "c"), {"a": {"c"}, "b": {"c"}}, 100.0)
    assert verdict.lost(100.0) == {"c"}
    verdict.heard(("a", "b", "c"), {"a": {"c"}}, 101.0)
    assert not verdict.lost(200.0)


def test_two_that_suspect_each_other_both_keep_their_shards():
    """One of them says so first; the other one has half a second to say the same."""
    verdict = FailureVerdict()
    verdict.heard(("a", "b"), {"a": {"b"}}, 0.0)
    assert not verdict.lost(SETTLE_S / 2)
    verdict.heard(("a", "b"), {"a": {"b"}, "b": {"a"}}, SETTLE_S / 2)
    assert not verdict.lost(100.0)


def test_the_last_one_takes_over_from_a_dead_one():
    """Of two, one is enough to say it, if the other one says nothing."""
    verdict = FailureVerdict()
    verdict.heard(("a", "b"), {"a": {"b"}}, 0.0)
    verdict.heard(("a", "b"), {"a": {"b"}, "b": frozenset()}, SETTLE_S / 2)
    assert verdict.lost(SETTLE_S) == {"b"}


def test_instances_that_leave_or_take_no_requests_are_not_watched():
    entries = [Instance("a", "h:1"), Instance("b", "h:2", weight=0.0), Instance("c"), Instance("d", "h:3")]
    assert set(ring_of(entries)) == {"a", "d"}
