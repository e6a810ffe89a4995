"""Copies that divide a limit: what they take together, and how fairly, without sockets and with clocks of their own."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from client.limits.share_world import BURST, COPIES, JUMP_S, RATE, World
from synod.client.limits._ledger import KEEP_S, Ledger, Lending, Loan, Mark, Portion
from synod.client.limits._shares import Demand, Meter, Share, divide


@given(st.floats(0.1, 1e6), st.dictionaries(st.text(max_size=3), st.floats(0, 1e6), min_size=1, max_size=20))
def test_a_rate_is_divided_max_min_fair(total, wants):
    """All of it is given away, and a copy that gets less than it wants gets at least as much as every other one."""
    parts = divide(total, wants)
    assert sum(parts.values()) == pytest.approx(total)
    for name, want in wants.items():
        assert parts[name] >= want * (1 - 1e-9) or parts[name] >= max(parts.values()) * (1 - 1e-9)


STEPS = st.tuples(
    st.sampled_from(
        ("take", "look", "look", "look", "send", "arrive", "lose", "release", "back", "restart", "jump", "wait")
    ),
    st.integers(0, COPIES - 1),
    st.integers(1, 3),
    st.sampled_from((0.0, 0.0, 0.01, 0.1, 0.5, 1.0, 3.0, KEEP_S)),
)


@settings(max_examples=100, deadline=None)
@given(st.booleans(), st.lists(STEPS, max_size=80))
def test_all_copies_together_keep_the_limit(cell_jumps, steps):
    """In any span of time T they take at most `rate * T + burst`, whatever is late, lost, silent, or set forward.

    What they give back can be taken once more.
    """
    world = World(cell_jumps=cell_jumps)
    for what, copy, number, seconds in steps:
        match what:
            case "look":
                world.send(copy, number)
                world.arrive(copy, answered=True)
            case "send":
                world.send(copy, number)
            case "arrive" | "lose":
                world.arrive(copy, answered=what == "arrive")
            case "release":
                world.release(copy)
            case "back":
                world.give_back(copy, number)
            case "restart":
                world.sent.pop(copy, None)
                world.copies[copy] = world.start()
            case "jump":
                world.jumped["cell" if cell_jumps else "own"] += JUMP_S
        for each in range(COPIES):
            world.take(each, number)
        world.now += seconds
        for each in range(COPIES):
            world.take(each, 1)


def test_a_new_copy_trusts_no_clock_that_was_set_forward():
    """The limit is used up, and the cell's clock is ten minutes ahead: the next copy gets no burst for that."""
    world = World(cell_jumps=True)
    world.send(0, int(BURST))
    world.arrive(0, answered=True)
    world.take(0, 1)
    assert world.taken == BURST
    world.release(0)
    world.jumped["cell"] = JUMP_S
    world.send(1, 1)
    world.arrive(1, answered=True)
    world.take(1, 1)
    assert world.taken == BURST


def test_a_share_is_given_up_before_others_have_it():
    """A copy that is cut off stops on its own clock before the others take its share."""
    world = World(cell_jumps=False)
    world.send(0, 1)
    world.arrive(0, answered=True)
    rate = world.copies[0].portion.rate
    assert rate == RATE
    world.now = KEEP_S - 0.5
    assert not world.copies[0].is_valid(world.clock(0))
    world.send(1, 1)
    world.arrive(1, answered=True)
    assert world.copies[1].portion.rate == 0
    world.now += KEEP_S
    world.send(1, 1)
    world.arrive(1, answered=True)
    assert world.copies[1].portion.rate == RATE


def test_a_larger_share_is_used_only_after_the_answer():
    """The write is on its way for ten seconds, and another copy was faster."""
    world = World(cell_jumps=False)
    for copy in (0, 1, 0, 1):
        world.send(copy, 1)
        world.arrive(copy, answered=True)
    world.release(1)
    world.send(0, 1)
    world.send(1, 1)
    world.arrive(1, answered=True)
    assert world.copies[1].portion.rate == RATE / 2
    for _ in range(30):
        world.now += 0.25
        world.take(0, 1)
        world.take(1, 1)
    assert world.taken > RATE * 6


def planned(copy: Share, ledger: Ledger, version: int, now: float, need: int = 1) -> Ledger:
    """Return the write of a copy whose calls ask for more than the rate, so that it lends nothing."""
    for _ in range(1_000):
        copy.lender.count_call(1, now)
    mark = Mark(now, now)
    new = copy.plan(ledger, version, Demand(copy.rate, need, need), now, clocks=mark, stamp=mark)
    assert new is not None
    return new


def take_all(copy: Share, now: float) -> int:
    """Take permits until there are none; return their number."""
    taken = 0
    while copy.take(1, now):
        taken += 1
    return taken


def test_a_late_refusal_adds_nothing_to_a_full_bucket():
    """A copy offers half of its permits, and gains as many again before it learns that another copy was faster."""
    one, other = Share("one", 40.0, 20.0), Share("other", 40.0, 20.0)
    ledger = planned(one, Ledger(40.0, 20.0, 20.0), 0, 0.0)
    one.applied(1, 0.0)
    planned(one, ledger, 1, 3.0)
    planned(other, ledger, 1, 3.0, need=10)
    other.applied(2, 3.5)
    taken = take_all(one, 3.5) + take_all(other, 3.5)
    one.refused(3.5)
    assert taken + take_all(one, 3.5) == 20


def test_a_late_answer_adds_nothing_to_a_full_bucket():
    """A copy asks for free permits. Before the answer comes, its bucket and that of another copy have filled."""
    one, other = Share("one", 40.0, 20.0), Share("other", 40.0, 20.0)
    ledger = planned(one, Ledger(40.0, 20.0, 20.0), 0, 0.0)
    one.applied(1, 0.0)
    ledger = planned(other, ledger, 1, 0.0)
    other.applied(2, 0.0)
    take_all(one, 3.0)
    ledger = planned(one, ledger, 2, 3.0)
    planned(other, ledger, 3, 3.0, need=15)
    other.applied(4, 3.0)
    taken = take_all(one, 4.0) + take_all(other, 4.0)
    one.applied(3, 4.0)
    assert taken + take_all(one, 4.0) == 20


def test_the_permits_of_a_silent_copy_without_a_rate_are_not_given_twice():
    """It takes them at the end of its lease. The room that they had in the burst fills only from then on."""
    first, silent, last = (Share(name, 1.0, 10.0) for name in ("first", "silent", "last"))
    ledger = planned(first, Ledger(1.0, 10.0, 10.0), 0, 0.0)
    first.applied(1, 0.0)
    ledger = planned(silent, ledger, 1, 0.0, need=5)
    silent.applied(2, 0.0)
    left = first.release(ledger, 2, 0.0, clocks=Mark(0.0, 0.0), stamp=Mark(0.0, 0.0))
    assert left is not None
    assert silent.take(5, KEEP_S - 2)
    planned(last, left, 3, KEEP_S, need=10)
    last.applied(4, KEEP_S)
    assert 5 + take_all(last, KEEP_S) <= 1.0 * 2 + 10.0


def test_a_burst_of_one_call_for_each_copy_is_enough():
    """No copy keeps more than its part of it, for which others would have to take turns."""
    ledger, version = Ledger(50.0, 4.0, 4.0), 0
    copies = [Share(f"copy-{number}", 50.0, 4.0) for number in range(4)]
    for second in range(5):
        for copy in copies:
            mark = Mark(second, second)
            new = copy.plan(ledger, version, Demand(50, 1, 1), second, clocks=mark, stamp=mark)
            if new is not None:
                ledger, version = new, version + 1
                copy.applied(version, second)
    assert [portion.rate for portion in ledger.copies.values()] == pytest.approx([12.5] * 4)


def test_the_longest_of_several_pauses_holds():
    """Two copies pause at the same time, and a third one hears of both."""
    world = World(cell_jumps=False)
    for copy in range(COPIES):
        world.send(copy, 1)
        world.arrive(copy, answered=True)
    world.copies[0].pause(5.0, world.clock(0))
    world.copies[1].pause(60.0, world.clock(1))
    for copy in (0, 2, 1, 2):
        world.send(copy, 1)
        world.arrive(copy, answered=True)
    for copy in range(1, COPIES):
        assert world.copies[copy].ready_in(1, world.clock(copy)) == pytest.approx(60.0)
    assert not world.copies[2].take(1, world.clock(2))


def test_the_longest_of_pauses_at_the_same_moment_holds():
    """The copy whose write comes too late hears of the other pause."""
    world = World(cell_jumps=False)
    for copy, seconds in enumerate((60.0, 5.0)):
        world.copies[copy].pause(seconds, world.clock(copy))
        world.send(copy, 1)
    for copy in (0, 1):
        world.arrive(copy, answered=True)
    world.send(1, 1)
    assert world.copies[1].ready_in(1, world.clock(1)) == pytest.approx(60.0)


def test_a_pause_ends_in_time_while_copies_come_and_go():
    """Such as short programs: each writes how much of the pause is left, also when it leaves."""
    world = World(cell_jumps=False)
    world.copies[0].pause(20.0, world.clock(0))
    for _ in range(20):
        world.send(0, 1)
        world.arrive(0, answered=True)
        world.now += 0.5
        world.release(0)
        world.now += 0.5
        world.copies[0] = world.start()
    world.send(0, 1)
    world.arrive(0, answered=True)
    assert world.copies[0].take(1, world.clock(0))


def test_the_lowest_values_apply_while_copies_differ():
    """A higher rate applies once every copy has it. A lower rate applies immediately."""
    world = World(cell_jumps=False)

    def look(*copies):
        for copy in copies:
            world.send(copy, 1)
            world.arrive(copy, answered=True)
        return world.ledger.rate

    world.copies[1].rate = RATE / 2
    assert look(0) == RATE
    world.copies[0].rate = RATE / 4
    assert look(0, 1) == RATE / 4
    world.copies[0].rate = RATE
    assert look(0) == RATE / 2
    world.copies[1].rate = RATE
    assert look(1) == RATE


def test_a_release_that_is_retried_loses_no_permit():
    """Another copy writes between this copy's read and its write."""
    copy = Share("one", 0.001, 5.0)
    ledger = planned(copy, Ledger(0.001, 5.0, 5.0), 0, 0.0)
    copy.applied(1, 0.0)
    assert ledger.free == 4
    copy.release(ledger, 1, 0.0, clocks=Mark(0.0, 0.0), stamp=Mark(0.0, 0.0))
    copy.release_refused()
    assert copy.release(ledger, 2, 0.0, clocks=Mark(0.0, 0.0), stamp=Mark(0.0, 0.0)).free == 5


def test_the_share_of_a_crashed_copy_expires_among_short_visits():
    """No visitor stays long enough to see that the copy is unresponsive."""
    ledger = planned(Share("crashed", 1.0, 5.0), Ledger(1.0, 5.0, 5.0), 0, 0.0)
    for second in range(3, 15, 3):
        visitor = Share(f"visitor-{second}", 1.0, 5.0)
        ledger = planned(visitor, ledger, second, second)
        visitor.applied(second + 1, second)
        ledger = visitor.release(ledger, second + 1, second, clocks=Mark(second, second), stamp=Mark(second, second))
    assert not ledger.copies


def test_the_ledger_is_read_as_it_was_written():
    """Other content is refused, whatever it is."""
    ledger = Ledger(5.0, 2.0, 0.5, Mark(1.0, 2.0), 3, copies={"a": Portion(1.0, 1.0, 2.0, 1, 0, 7)})
    for each in (ledger, replace(ledger, lending=Lending(4, 2.5, 0.125, 3.0, {"a": Loan(0.5, 3.75, 3.25)}))):
        assert Ledger.decode(each.encode()) == each
    for other in (b"5", b"[]", b"{}", b"null", b"x", b'{"limit":[1,2]}', b"\xff"):
        with pytest.raises(ValueError):
            Ledger.decode(other)


def test_a_demand_grows_while_calls_wait():
    """A caller that asks again only after each answer shows what it wants only when it gets more."""
    meter = Meter()
    wants = []
    for second in range(1, 6):
        for _ in range(10 * second):
            meter.asked(1, float(second))
        wants.append(meter.read(1, 1, float(second)).want)
    assert wants == sorted(wants)
    assert wants[-1] > 50


def test_a_copy_that_comes_back_is_not_taken_for_a_silent_one():
    """It has given its share back, and has a new one: the others know that it lives."""
    world = World(cell_jumps=False)
    for copy in (0, 2):
        world.send(copy, 1)
        world.arrive(copy, answered=True)
    world.release(0)
    world.now = KEEP_S
    for copy in (0, 2):
        world.send(copy, 1)
        world.arrive(copy, answered=True)
    assert world.ledger.copies.keys() == {"copy-1", "copy-3"}
