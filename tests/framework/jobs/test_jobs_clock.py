"""The wall clock of a process: it decides when a tick is due, so it must not be far from the others."""

from synod.base import SECOND, ConnectionLoss
from synod.framework.jobs import CheckedClock
from synod.framework.jobs._clock import WallClock, is_near


class Clock:
    def __init__(self) -> None:
        self.micros, self.ahead_ms = 10 * SECOND, 0

    def monotonic(self) -> int:
        return self.micros

    def wall_ms(self) -> int:
        return 1_800_000_000_000 + self.micros // 1_000 + self.ahead_ms


def test_a_clock_that_was_set_is_compared_again():
    """Else a process would claim the ticks of next week at once. It is compared at the start, too, and now and then."""
    clock = Clock()
    wall = WallClock(clock)
    assert not wall.is_known
    assert wall.compare(clock.wall_ms() - 5_000, wall.now())
    assert wall.is_known
    assert round(wall.offset) == 5
    clock.micros += 300 * SECOND
    assert wall.is_known
    clock.ahead_ms = 604_800_000
    assert not wall.is_known
    clock.ahead_ms = 0
    assert wall.is_known
    clock.micros += 301 * SECOND
    assert not wall.is_known


def test_a_very_slow_answer_does_not_tell_the_offset():
    """The process may have been paused between the question and the answer. A busy cell answers late, and jobs run."""
    clock = Clock()
    wall = WallClock(clock)
    asked_at = wall.now()
    clock.micros += 30 * SECOND
    assert not wall.compare(clock.wall_ms(), asked_at)
    assert not wall.is_known
    asked_at = wall.now()
    clock.micros += 3 * SECOND
    assert wall.compare(clock.wall_ms(), asked_at)
    assert abs(wall.offset) <= 1.5


async def test_the_clocks_are_compared_though_the_connection_breaks(client, monkeypatch):
    """As when a replica restarts. `synod once` would run nothing on this host."""
    losses, answer = [ConnectionLoss("the connection broke")], client.set

    async def set_(*arguments):
        if losses:
            raise losses.pop()
        return await answer(*arguments)

    monkeypatch.setattr(client, "set", set_)
    assert abs(await CheckedClock().ahead(client, "/jobs/clocks")) < 60


def test_a_clock_that_is_set_right_tells_when_the_process_began():
    """A new schedule counts from then. With the first time of a clock that was ahead, it would not run for as long."""
    clock = Clock()
    clock.ahead_ms = 7_200_000
    wall = WallClock(clock)
    clock.micros += 30 * SECOND
    assert wall.began == 1_800_007_210
    clock.ahead_ms = 0
    assert wall.began == 1_800_000_010


def test_a_clock_that_is_far_from_the_others_is_not_trusted():
    """The median of all members and the cell decides, so that one wrong clock, also the cell's, stops no job."""
    week = 604_800.0
    assert is_near(5, [5, 0, 1])
    assert not is_near(week, [week, 0, 1])
    assert is_near(0, [week, 0, 1])
    assert is_near(-week, [-week, -week, -week]), "the cell's clock is the wrong one"
    assert not is_near(week, [week]), "there is no telling which one is wrong"
