"""Loans never let the copies of a limit take more than `rate * T + burst`. The judge of `World` checks each permit."""

import random
from dataclasses import replace

import pytest

from client.limits.share_world import BURST, COPIES, JUMP_S, RATE, World
from synod.client.limits._ledger import Ledger, Lending, Loan, Mark, Portion
from synod.client.limits._lending import LOAN_S, with_loan

FAULTS = ("late write", "lost response", "release", "restart", "give back")


def play(seed, *, is_clock_set):
    """Alternate between times in which the limit fills and times in which some copies take all that they can.

    Either the cell's clock is set once, or each copy knows that clock only within some tenths of a second.
    """
    rng = random.Random(seed)
    errors = (0.0,) if is_clock_set else (0.0, 0.05, 0.2, 1.0)
    world = World(cell_jumps=True, errors_s=[(rng.choice(errors), rng.choice(errors)) for _ in range(COPIES)])
    set_at, loans = rng.randrange(300), 0
    for step in range(300):
        if step % 25 == 0:
            greedy, connected = (rng.sample(range(COPIES), rng.randint(least, COPIES)) for least in (0, 1))
        if is_clock_set and step == set_at:
            world.jumped["cell"] = rng.choice((JUMP_S, -JUMP_S, 0.5))
        copy = rng.choice(connected)
        match rng.choice(FAULTS) if rng.random() < 0.1 else "look":
            case "look":
                world.look(copy, need=rng.choice((1, 1, 2, 4)))
            case "late write":
                world.send(copy, 1)
            case "lost response":
                world.send(copy, 1)
                world.arrive(copy, answered=False)
            case "release":
                world.release(copy)
            case "restart":
                world.sent.pop(copy, None)
                world.copies[copy] = world.start()
            case "give back":
                world.give_back(copy, 1)
        loans += bool(world.ledger.lending and world.ledger.lending.loans)
        for each in greedy:
            world.take(each, 1)
        world.now += rng.choice((0.0, 0.01, 0.1, 0.3))
    return loans


@pytest.mark.parametrize("is_clock_set", [False, True])
@pytest.mark.parametrize("seeds", [60, pytest.param(1_000, marks=pytest.mark.thorough)])
def test_no_order_of_events_lets_lenders_take_more(seeds, is_clock_set):
    steps_with_loans = sum(play(seed, is_clock_set=is_clock_set) for seed in range(seeds))
    assert steps_with_loans > 50 * seeds


def lending_world(**options):
    """Return a full limit, of which the copies 0 and 1 have equal shares, and lend half."""
    world = World(cell_jumps=True, **options)
    for _ in range(8):
        world.look(0, 1)
        world.now += 0.5
    world.look(0, 1)
    assert [loan.rate for loan in world.ledger.lending.loans.values()] == pytest.approx([RATE / 4] * 2, abs=0.3)
    return world


def drain(world, seconds, *, connected):
    """Let all copies take what they can, while only one of them reaches the cell."""
    for _ in range(round(seconds / 0.05)):
        for _ in range(3):
            world.look(connected, need=1)
            for copy in range(COPIES):
                world.take(copy, 1)
        world.now += 0.05


@pytest.mark.parametrize("step_s", [0, -0.2, -1, -JUMP_S, 1, JUMP_S])
def test_a_lender_that_is_cut_off_gets_its_share_back_when_its_loan_has_ended(step_s):
    """Also if the cell's clock is set meanwhile."""
    world = lending_world()
    drain(world, 0.5, connected=1)
    world.jumped["cell"] = step_s
    drain(world, 7.5, connected=1)
    assert world.in_use[0] >= RATE / 2 * 7
    assert world.taken >= RATE * 8 + BURST - 4


def test_a_clock_that_is_set_back_a_little_prolongs_no_loan():
    world = lending_world()
    world.jumped["cell"] = -0.2
    world.now += LOAN_S + 0.1
    world.look(1)
    assert "copy-1" not in world.ledger.lending.loans


def test_a_host_whose_clock_is_set_back_brings_no_permits():
    """The cell and all copies share that clock. One copy joins afterwards, and another still has the cell's earlier time."""
    world = World(cell_jumps=True)
    world.look(0, want=0)
    world.release(0)
    world.now += 1.5
    world.jumped = {"cell": -1.5, "own": -1.5}
    world.errors_s = [(-1.5, 1.5), (0.0, 0.0), (0.0, 0.0)]
    for copy, need in ((1, int(BURST)), (0, 1)):
        world.look(copy, need=need, want=0)
        world.take(copy, 1)
        world.release(copy)
    assert world.taken == BURST


def test_a_loan_holds_until_the_write_that_lowers_it_is_applied():
    """That write is lost on its way, so the others keep receiving the larger loan."""
    world = lending_world()
    for _ in range(3):
        world.look(0, need=2)
        world.take(0, 1)
    lent, lender = world.ledger.lending.loans["copy-1"].rate, world.copies[0].lender
    world.now += 0.2
    for _ in range(100):
        lender.count_call(1, world.clock(0))
    world.send(0, 1)
    assert "copy-1" not in world.sent[0][0].lending.loans
    assert lender.lent(world.clock(0)) == pytest.approx(lent, abs=1e-5)


def test_a_copy_that_knows_the_time_badly_leaves_no_permits_on_top_of_a_burst():
    """It could not add a second's permits, but the limit was full anyway."""
    world = World(cell_jumps=True, errors_s=[(1.0, 0.0), (0.0, 0.0), (0.0, 0.0)])
    world.look(1, want=0)
    world.release(1)
    world.now += 5
    world.look(0, need=int(BURST), want=0)
    assert world.ledger.lending.owed_s == 0


def test_a_slow_response_brings_no_permits_for_the_time_in_which_a_copy_held_them():
    """The copy takes half of a full limit. When it leaves, it knows the time only within a second."""
    world = World(cell_jumps=True, errors_s=[(0.0, 0.0)] * COPIES)
    world.look(0, need=3, want=0)
    world.now += 1
    world.look(1, want=0)
    world.release(1)
    world.errors_s[0] = (0.0, 1.0)
    world.take(0, 3)
    world.release(0)
    assert world.ledger.lending.owed_s == 0


def test_owed_time_does_not_shorten_a_pause():
    world = World(cell_jumps=True, errors_s=[(1.0, 0.0), (0.0, 0.0), (0.0, 0.0)])
    world.look(1, need=int(BURST), want=0)
    world.take(1, 1)
    world.release(1)
    world.now += 0.5
    world.copies[0].pause(5.0, world.clock(0))
    world.look(0, need=0, want=0)
    assert world.ledger.lending.owed_s > 0
    world.look(1, want=0)
    assert world.copies[1].ready_in(1, world.clock(1)) == pytest.approx(5.0)


def test_a_copy_that_knows_the_time_badly_lends_nothing_for_the_past():
    """It could not add a second's permits to the ledger, but its whole rate was its own in that second."""
    ledger = Ledger(RATE, BURST, free=0.0, mark=Mark(0.0, 0.0), copies={"lender": Portion(RATE, 1.0)})
    written = with_loan(ledger, ledger, Lending(0, owed_s=1.0), "lender", Loan(RATE, LOAN_S, LOAN_S))
    assert written.aged(0.5 + written.lending.owed_s).free == RATE * 0.5


@pytest.mark.parametrize("step_s", [-1, -JUMP_S])
def test_a_copy_that_joins_after_the_clock_was_set_back_prolongs_no_loan(step_s):
    """Only its own wall clock tells it how old the ledger is."""
    world = lending_world()
    world.now += LOAN_S + 0.1
    world.jumped["cell"] = step_s
    world.look(2)
    assert "copy-1" not in world.ledger.lending.loans


def test_a_stored_ledger_without_lending_begins_to_lend():
    """0.10.0 has stored such ledgers."""
    world = lending_world()
    world.ledger, world.version = replace(world.ledger, lending=None), world.version + 1
    for _ in range(10):
        world.now += 0.5
        world.look(0, 1)
    assert len(world.ledger.lending.loans) == 2
