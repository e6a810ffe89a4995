"""When a leader delays slots for clients that it has just answered: only after a trial has shown that it pays."""

import random
from heapq import heapify, heappop, heappush

import pytest

from synod.base import MILLISECOND, SECOND, Micros
from synod.core.replica._batching import TRIAL_AGAIN_MAX, WAIT_MAX, BatchDelay

FIXED: Micros = 400
"""A slot takes so long, and a request in it so much longer."""
EACH: Micros = 25


class Cell:
    """A model of a cell with one slot at a time.

    Its clients send again some time after their answer, or at their own rate.

    Args:
        back_after: time from an answer to the client's next request; None: they send at their own rate.
        tries: whether the leader tries a delay.
    """

    def __init__(self, arrivals: list[Micros], back_after: Micros | None = None, *, tries: bool = True) -> None:
        self.tries = tries
        self.draw = random.Random(1)
        self.now: Micros = 0
        self.batch_delay = BatchDelay(0)
        self.arrivals = arrivals
        heapify(arrivals)
        self.back_after = back_after
        self.waiting = 0
        self.carried = 0
        self.served = 0
        self.done_at: Micros | None = None
        self.slots: list[tuple[Micros, int, Micros]] = []

    def run(self, seconds: float) -> float:
        """Run for a while; returns requests a second."""
        began, before = self.now, self.served
        free_at = self.now
        while self.now < began + seconds * SECOND:
            due = [self.arrivals[0]] if self.arrivals else []
            if self.done_at is not None:
                due.append(self.done_at)
            elif self.waiting:
                due.append(max(self.batch_delay.until, self.now))
            self.now = min(due)
            while self.arrivals and self.arrivals[0] <= self.now:
                heappop(self.arrivals)
                self.waiting += 1
            if self.done_at is not None and self.done_at <= self.now:
                self.done_at, free_at = None, self.now
                if self.tries:
                    self.batch_delay.chosen(self.waiting, self.now)
                for _ in range(self.carried if self.back_after is not None else 0):
                    heappush(self.arrivals, self.now + round((self.back_after or 0) * self.draw.uniform(0.5, 1.5)))
            gathering = self.batch_delay
            if (
                self.done_at is None
                and self.waiting
                and not (gathering.active and gathering.should_wait(self.waiting, self.now))
            ):
                self.slots.append((self.now, self.waiting, self.now - free_at))
                if self.tries:
                    gathering.proposed(self.waiting, self.now)
                self.served += self.waiting
                self.carried, self.waiting = self.waiting, 0
                self.done_at = self.now + FIXED + EACH * self.carried
        return (self.served - before) * SECOND / (self.now - began)


def closed(back_after: Micros, *, tries: bool = True) -> Cell:
    """Sixteen clients, of which half send while the others are served."""
    return Cell([0] * 8 + [300] * 8, back_after, tries=tries)


def test_clients_that_come_back_at_once_become_one_crowd() -> None:
    """Half as many slots carry twice as many requests, and more requests come through."""
    without = closed(back_after=100, tries=False)
    rate = without.run(4)
    assert sum(items == 16 for _, items, _ in without.slots) == 0
    cell = closed(back_after=100)
    cell.run(4)
    cell.slots.clear()
    assert cell.run(4) > 1.2 * rate
    assert sum(items == 16 for _, items, _ in cell.slots) > 0.8 * len(cell.slots)


def test_batches_are_not_delayed_for_slow_clients() -> None:
    """With one burst the cell would be idle until the clients send again. Two are better, and the trials show it."""
    rate = closed(back_after=900, tries=False).run(10)
    cell = closed(back_after=900)
    cell.run(30)
    assert cell.run(10) > 0.98 * rate
    assert not cell.batch_delay.active


@pytest.mark.parametrize("rate", [1_000, 6_000])
def test_independent_requests_are_rarely_delayed(rate: int) -> None:
    """A delay does not change how many requests come through, so there is only a trial now and then."""
    draw = random.Random(rate)
    arrivals = []
    at = 0.0
    while at < 70 * SECOND:
        at += draw.expovariate(rate / SECOND)
        arrivals.append(round(at))
    cell = Cell(arrivals)
    cell.run(30)
    cell.slots.clear()
    cell.run(30)
    held = [waited for _, items, waited in cell.slots if waited > MILLISECOND // 2 and items > 1]
    assert len(held) < 0.02 * len(cell.slots)


def test_a_lone_client_is_never_made_to_wait() -> None:
    """No other client could join its slot, so that no trial begins."""
    cell = Cell([0], back_after=100)
    cell.run(2)
    assert max(waited for _, _, waited in cell.slots[1:]) <= 150
    assert cell.batch_delay._part < 0
    assert not cell.batch_delay._through[0]


@pytest.mark.parametrize("rate", [300, 1_000, 2_000, 4_000])
def test_when_the_load_is_another_one_the_verdict_goes(rate: int) -> None:
    """Clients that send at once are replaced by others that send at their own rate: the delay ends soon."""
    cell = closed(back_after=100)
    cell.run(4)
    assert cell.batch_delay.active
    draw = random.Random(7)
    cell.back_after = None
    cell.arrivals = sorted(cell.now + draw.randrange(20 * SECOND) for _ in range(20 * rate))
    cell.run(10)
    cell.slots.clear()
    cell.run(9)
    assert sum(waited > FIXED and items > 1 for _, items, waited in cell.slots) < 0.03 * len(cell.slots)


def burst(gathering: BatchDelay, now: Micros, seconds: float, slot: Micros = 1_000, items: int = 10) -> Micros:
    """Slots one after the other, each with this many requests, and with requests queued behind it."""
    until = now + round(seconds * SECOND)
    while now < until:
        gathering.proposed(items, now)
        now += slot
        gathering.chosen(5, now)
    return now


@pytest.mark.parametrize("part", range(8))
def test_a_disk_stall_during_a_trial_does_not_turn_the_delay_on(part: int) -> None:
    """Then the trial proves nothing, and the next one does not count it."""
    gathering = BatchDelay(0)
    now = burst(gathering, 0, 0.017 + part * 0.02)
    now = burst(gathering, now + SECOND // 10, 5)
    assert not gathering._pays
    assert gathering._through[0] == pytest.approx(gathering._through[1])


def test_trials_that_say_nothing_do_not_put_the_next_one_off() -> None:
    """A load that follows bursts too short for a trial is tried within about a second."""
    gathering = BatchDelay(0)
    now = 0
    for _ in range(60):
        now = burst(gathering, now + SECOND // 2, 0.036)
    assert gathering._through == [0.0, 0.0]
    burst(gathering, now, 1.3)
    assert gathering._through[0] > 0


def test_a_load_that_ends_leaves_no_verdict_on() -> None:
    """Few requests prove nothing, so that none is delayed."""
    cell = closed(back_after=100)
    cell.run(4)
    assert cell.batch_delay.active
    now = cell.now
    for _ in range(30):
        now = burst(cell.batch_delay, now + SECOND // 10, 0.003, items=1)
    assert not cell.batch_delay._pays


def test_no_wait_is_long() -> None:
    """The delay has a limit, however long the last slot took and however many requests are missing."""
    cell = closed(back_after=100)
    cell.run(4)
    gathering, now = cell.batch_delay, cell.now
    assert gathering.active
    gathering.proposed(100, now)
    gathering.chosen(1, now + SECOND)
    assert gathering.should_wait(1, now + SECOND)
    assert gathering.should_wait(100, now + SECOND + WAIT_MAX - 1)
    assert not gathering.should_wait(101, now + SECOND)
    assert not gathering.should_wait(1, now + SECOND + WAIT_MAX)


def test_trials_become_rare_where_waiting_does_not_pay() -> None:
    """After some trials there is one in sixteen seconds."""
    cell = closed(back_after=900)
    cell.run(40)
    tried = set()
    until = cell.now + 2 * TRIAL_AGAIN_MAX
    while cell.now < until:
        cell.run(0.01)
        tried.add(cell.batch_delay._tried_at)
    assert 2 <= len(tried) <= 3
