"""A machine dies, and the callers of the other machines hardly notice. All times are virtual.

`Outage.run` also checks that each write was applied once. A session lasts 4 s, so no write here has waited for one.
"""

import pytest

from framework.service.keys.retries.failover_world import Outage
from synod.framework.service.retries._lifetime import RESENT_KEPT_S

pytestmark = pytest.mark.slow


def test_no_write_or_transfer_fails_when_the_leader_dies():
    outage = Outage("leader", transfers=True, load_s=1.0).run(1)
    assert outage.failed == []
    assert 1 < outage.slowest_s(keys=1) < 2
    assert 0.5 < outage.slowest_s(keys=2) < 2


def test_a_write_that_was_committed_just_before_is_not_run_again():
    outage = Outage("follower", strikes="after the commit", load_s=1.0).run(3)
    assert outage.failed == []
    assert (outage.struck.runs, outage.struck.is_replayed) == (1, True)
    assert outage.struck.seconds < 2


def test_a_dead_borrower_does_not_block_the_keys_of_others():
    outage = Outage("follower", transfers=True, strikes="with a loan", load_s=1.0).run(2)
    assert outage.failed == []
    assert (outage.struck.runs, outage.struck.kept_s) == (2, RESENT_KEPT_S)
    assert outage.slowest_s(keys=2) < 2


def test_an_owner_that_wakes_up_after_the_retry_applies_nothing_twice():
    outage = Outage("follower", transfers=True, strikes="with a loan", stop_s=2.0, load_s=1.0).run(2)
    assert outage.failed == []
    assert outage.struck.runs > 1


def test_without_atomic_only_the_writes_in_flight_fail_and_none_is_repeated():
    outage = Outage("follower", {"fenced": True}, strikes="after the commit", load_s=1.0).run(3)
    assert outage.struck in outage.failed
    assert len(outage.failed) <= 3
    assert max(write.runs for write in outage.writes) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("stop_s", [1.2, 1.5, 1.8, 60.0])
@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_writes_are_applied_once_however_long_a_machine_stops(victim, stop_s):
    Outage(victim, {"atomic": True, "pipelined": True}, transfers=True, stop_s=stop_s).run(round(10 * stop_s))
