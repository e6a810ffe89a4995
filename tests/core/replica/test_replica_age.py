"""How old a replica's state is at most: `replica/_age`."""

from synod.base import MILLISECOND, SECOND
from synod.core.replica._age import StateAge

NOW, WALL_MS = 7 * SECOND, 1_700_000_000_000


def confirmed() -> StateAge:
    """A state whose leader was asked at `NOW`."""
    age = StateAge(None, NOW, WALL_MS)
    age.confirm(age.ask(NOW))
    return age


def test_the_age_counts_from_the_question() -> None:
    """What was acknowledged after the question may be missing in the answer."""
    age = StateAge(None, NOW, WALL_MS)
    assert age.at(NOW, 5) is None
    asked_at = age.ask(NOW)
    assert not age.is_due(NOW + SECOND - 1)
    assert age.is_due(NOW + SECOND)
    age.confirm(asked_at)
    age.ask(NOW + SECOND)
    assert age.at(NOW + 3 * SECOND, 5) == 3 * SECOND, "the second question is not answered"


def test_a_late_answer_makes_no_state_older() -> None:
    """Answers come in the order of the questions, but a record of an earlier process may be younger than the first."""
    age = confirmed()
    age.confirm(age.ask(NOW + SECOND))
    age.confirm(NOW)
    assert age.at(NOW + SECOND, 5) == 0


def test_the_time_of_a_suspended_machine_counts() -> None:
    """Its monotonic clock stands still, and others write meanwhile."""
    age = confirmed()
    age.pass_time(NOW + SECOND, WALL_MS + 3_600_000)
    assert age.at(NOW + SECOND, 5) == 3_600 * SECOND
    age.pass_time(NOW + 2 * SECOND, WALL_MS)  # the wall clock was set back: that makes no state younger
    assert age.at(NOW + 2 * SECOND, 5) == 3_601 * SECOND


def test_the_age_survives_a_restart_if_the_wall_clock_has_gone_on() -> None:
    """The state counts once the log is applied up to the recorded slot."""
    record = confirmed().record(NOW + 100 * MILLISECOND, 9)
    assert record is not None
    after = StateAge(record, SECOND, WALL_MS + 60_000)
    assert after.at(SECOND, 8) is None
    assert not after.was_current(8)
    assert after.was_current(9)
    old = after.at(2 * SECOND, 9)
    assert old is not None
    assert 61 * SECOND <= old <= 61 * SECOND + 2 * MILLISECOND


def test_no_moment_before_1970_is_recorded() -> None:
    """The record has no sign, and the clock of a device without a battery begins there."""
    age = confirmed()
    age.pass_time(NOW + SECOND, 0)
    assert age.record(NOW + SECOND, 9) == (0, 9)


def test_the_age_is_unknown_if_the_wall_clock_is_behind_the_record() -> None:
    """A device without a battery clock begins anywhere. Its state was up to date once, and plain reads go on."""
    after = StateAge((WALL_MS, 9), SECOND, WALL_MS - 1)
    assert after.at(SECOND, 9) is None
    assert after.was_current(9)
    assert after.at_least(5 * SECOND, 9) == 4 * SECOND


def test_a_clock_that_is_set_late_dates_the_record() -> None:
    """It jumps by decades, and that is no sleep of the machine."""
    after = StateAge((WALL_MS, 9), SECOND, 0)
    assert after.at(SECOND, 9) is None
    after.pass_time(2 * SECOND, WALL_MS + 60_000)
    assert after.at(3 * SECOND, 9) == 61 * SECOND
    never_current = StateAge(None, SECOND, 0)
    never_current.pass_time(2 * SECOND, WALL_MS)
    assert never_current.at_least(3 * SECOND, 9) == 2 * SECOND


def test_a_clock_that_was_behind_tells_no_age_when_it_passes_the_record() -> None:
    """A device began with a time that it had saved an hour before. An hour later its state looked new."""
    after = StateAge((WALL_MS, 9), SECOND, WALL_MS - 3_600_000)
    for passed_s in (3_599, 3_601, 7_200):
        now = SECOND + passed_s * SECOND
        after.pass_time(now, WALL_MS - 3_600_000 + passed_s * 1_000)
        assert after.at(now, 9) is None
    after.pass_time(now, WALL_MS + 9_000_000)
    assert after.at(now, 9) == 9_000 * SECOND, "the clock is set"


def test_a_record_of_a_clock_that_was_not_set_tells_no_age() -> None:
    """Such a clock begins in 1970 at each start, however long the device was off."""
    after = StateAge((30_000, 9), SECOND, 40_000)
    assert after.at(SECOND, 9) is None
    after.pass_time(2 * SECOND, WALL_MS)
    assert after.at(2 * SECOND, 9) is None
    assert after.at_least(2 * SECOND, 9) == SECOND, "plain reads go on"


def test_a_record_is_due_once_a_minute() -> None:
    """Each one is a write, also in an idle cell."""
    age = confirmed()
    assert age.record(NOW, 9) is not None
    age.confirm(age.ask(NOW + 59 * SECOND))
    assert age.record(NOW + 59 * SECOND, 9) is None
    age.confirm(age.ask(NOW + 60 * SECOND))
    assert age.record(NOW + 60 * SECOND, 9) is not None


def test_a_clock_that_is_set_back_renews_the_record() -> None:
    """Otherwise, a restart would make the state look younger by that step."""
    age = confirmed()
    assert age.record(NOW, 9) is not None
    wall_ms = WALL_MS + 7_200_000 - 3_600_000
    age.pass_time(NOW + 7_200 * SECOND, wall_ms)
    restarted = StateAge(age.record(NOW + 7_200 * SECOND, 9), NOW, wall_ms)
    assert (restarted.at(NOW, 9) or 0) >= 7_200 * SECOND
