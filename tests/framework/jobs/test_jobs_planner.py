"""The planner: what a job owes, who tries, and when to look again."""

import math
from collections import Counter
from functools import partial

from hypothesis import given, settings
from hypothesis import strategies as st

from synod.client._internal import claims
from synod.formats.jobs import Every, JobRecord
from synod.framework.jobs import _planner
from synod.framework.jobs._planner import ClaimTick, Planner, ReadRecord, Rules, WaitForRun, first_of

MINUTELY = Every(60_000)


def next_tick(rules, record, **times) -> float:
    return _planner.next_tick(rules, record, **times).due


def record(due, state="done", **more) -> JobRecord:
    return JobRecord(due=due, state=state, schedule=str(MINUTELY), **{"starts": 1, "began": due, **more})


def test_missed_ticks_run_as_the_job_says_after_a_time_without_any_process():
    """The latest missed tick, all of them in order, or none, as the job says; and none that is older than `late`."""
    last, now = record(600.0, took=5.0), 1_000.0
    assert next_tick(Rules(MINUTELY), last, now=now, since=0) == 960
    assert next_tick(Rules(MINUTELY, "all"), last, now=now, since=0) == 660
    assert next_tick(Rules(MINUTELY, "skip", late=30), last, now=now, since=0) == 1_020
    assert next_tick(Rules(MINUTELY, "all", late=100), last, now=now, since=0) == 900
    assert next_tick(Rules(MINUTELY, "all", late=99), last, now=now, since=0) == 960


def test_ticks_that_pass_during_a_run_are_dropped():
    """Two runs never overlap, and a slow job does not run all the time; with `all` it owes them."""
    slow = record(600.0, took=130.0)
    assert next_tick(Rules(MINUTELY), slow, now=731, since=0) == 780
    assert next_tick(Rules(MINUTELY, "all"), slow, now=731, since=0) == 660


def test_an_interrupted_run_is_begun_again_three_times_at_most():
    """Only if the job says so, and however long the run lasted. A claim whose work never began does not count."""
    for state in ("running", "interrupted"):
        assert next_tick(Rules(MINUTELY), record(600.0, state), now=610, since=0) == 660
        assert next_tick(Rules(MINUTELY, late=30, again=True), record(600.0, state), now=5_000, since=0) == 600
        again = Rules(MINUTELY, again=True)
        assert next_tick(again, record(600.0, state, starts=2), now=610, since=0) == 600
        assert next_tick(again, record(600.0, state, starts=3), now=610, since=0) == 660
    assert next_tick(Rules(MINUTELY), record(600.0, "interrupted", starts=0), now=610, since=0) == 600


def test_a_run_that_begins_again_uses_up_no_later_tick():
    """Its process died in Monday's run, and no other one was up until Tuesday's tick had passed: both are owed."""
    rules, began = Rules(MINUTELY, again=True), 1_000.0
    assert next_tick(rules, record(600.0, "interrupted"), now=began, since=0) == 600
    again = record(600.0, starts=2, began=began, took=5.0)
    assert next_tick(rules, again, now=1_006, since=0) == 960
    assert next_tick(rules, record(960.0, began=1_006.0, took=5.0), now=1_012, since=0) == 1_020
    slow = record(600.0, starts=2, began=began, took=100.0)
    assert next_tick(rules, slow, now=1_101, since=0) == 960, "ticks that pass during the run are dropped"
    ahead = record(960.0, starts=2, began=1_085.0, took=1.0)  # by the clock of another process
    assert next_tick(Rules(MINUTELY, "all", again=True), ahead, now=1_000, since=0) == 1_020


def test_a_tick_that_was_claimed_and_never_begun_is_missed_like_others():
    """The latest one runs, not the one that a process gave back long ago; with `all` it is the first."""
    given_back = record(600.0, "interrupted", starts=0)
    assert next_tick(Rules(MINUTELY), given_back, now=1_000, since=0) == 960
    assert next_tick(Rules(MINUTELY, "all"), given_back, now=1_000, since=0) == 600
    assert next_tick(Rules(MINUTELY, late=100), given_back, now=1_000, since=0) == 960


@given(
    rules=st.builds(
        Rules,
        st.just(MINUTELY),
        st.sampled_from(["latest", "all", "skip"]),
        st.sampled_from([30.0, 3_600.0, math.inf]),
        st.booleans(),
    ),
    last=st.builds(
        record,
        st.integers(0, 100).map(lambda minute: minute * 60.0),
        st.sampled_from(["new", "running", "done", "failed", "interrupted"]),
        starts=st.integers(0, 3),
        took=st.sampled_from([0.0, 5.0, 500.0]),
    ),
    now=st.floats(0, 9_000),
)
def test_the_cell_accepts_each_tick_that_the_planner_owes(rules, last, now):
    """Both decide by the record. If they disagreed, a process would claim the same tick again and again."""
    due = next_tick(rules, last, now=now, since=0)
    assert last.begin(due, again=rules.again) is not None
    if due > now:
        assert due <= max(now, last.due, last.began + last.took) + 60, "no tick is left out"


def test_a_new_schedule_begins_with_its_next_tick():
    """If 'at nine' replaces 'at three' at noon, the job does not run at noon."""
    old = JobRecord(due=600.0, state="done", schedule="0 3 * * *")
    assert next_tick(Rules(MINUTELY), old, now=1_000, since=990) == 1_020
    noted = record(600.0, since=990.0)
    assert next_tick(Rules(MINUTELY, "all"), noted, now=1_100, since=1_090) == 1_020, "a restart forgets no tick"


def test_the_second_member_looks_after_its_patience():
    """A member that hangs delays a tick and loses none; one that works is not disturbed."""
    members = ["a", "b", "c"]
    first, second = first_of("job", members)
    third = ({*members} - {first, second}).pop()
    planners = {me: Planner({"job": Rules(MINUTELY)}, since=0, backup_delay=10) for me in members}
    known = claims.Known(record(600.0), 7)
    for me, planner in planners.items():
        planner.place(members, me, 610)
        assert planner.step(610) == ([] if me == third else [ReadRecord("job")])
        if me != third:
            planner.observe("job", known, 610)
        assert planner.step(610) == []
    assert planners[first].wakes_at == 660
    assert planners[first].step(660) == [ClaimTick("job", 660.0, known)]
    assert planners[second].wakes_at == 670
    assert planners[second].step(670) == [ReadRecord("job")]
    planners[second].observe("job", known, 670)
    assert planners[second].step(670) == [ClaimTick("job", 660.0, known)], "the first one hangs"
    assert planners[third].wakes_at == math.inf
    for me in (second, third):
        planners[me].place([second, third], me, 671)
    assert planners[third].step(671) == [ReadRecord("job")], "it is the second one now"


def test_the_second_member_also_looks_after_frequent_jobs():
    """Each second a newer tick is the latest one, and it must not wait for the patience of each of them."""
    secondly = Every(1_000)
    second = first_of("job", ["a", "b"])[1]
    planner = Planner({"job": Rules(secondly)}, since=0, backup_delay=10)
    planner.place(["a", "b"], second, 700)
    known = claims.Known(JobRecord(due=600.0, state="done", began=600.0, schedule=str(secondly)), 7)
    assert planner.step(700) == [ReadRecord("job")]
    planner.observe("job", known, 700)
    assert planner.step(700) == [ClaimTick("job", 700.0, known)]


def test_all_members_compute_the_same_order_whatever_they_have_seen():
    """Also one that has seen an empty list, or a member that came and went."""
    jobs = {f"job-{n}": Rules(MINUTELY) for n in range(20)}
    planners = {me: Planner(jobs, since=0, backup_delay=10) for me in "abc"}
    planners["a"].place(["a", "d"], "a", 0)
    planners["a"].place([], "a", 0)
    planners["b"].place(["b", "c", "d", "e"], "b", 0)
    for me, planner in planners.items():
        planner.place(["a", "b", "c"], me, 0)
    looked = Counter(action.job for planner in planners.values() for action in planner.step(0))
    assert set(looked) == set(jobs)
    assert set(looked.values()) == {2}


def test_a_run_is_waited_for_before_the_next_tick_is_claimed():
    """Else its tick would be dropped, if it was interrupted and must begin again."""
    planner = Planner({"job": Rules(MINUTELY, again=True)}, since=0, backup_delay=10)
    planner.place(["a"], "a", 700)
    planner.step(700)
    known = claims.Known(record(600.0, "running"), 7)
    planner.observe("job", known, 700)
    assert planner.step(700) == [WaitForRun("job", known)]
    planner.observe("job", known, 720, has_ended=True)
    assert planner.step(720) == [ClaimTick("job", 600.0, known)]


def test_members_share_the_jobs_evenly_and_keep_them():
    """When one leaves, only its jobs move."""
    members = [f"copy-{n}" for n in range(5)]
    owners = {f"job-{n}": first_of(f"job-{n}", members)[0] for n in range(1_000)}
    shares = Counter(owners.values())
    assert min(shares.values()) > 140
    for job, owner in owners.items():
        left = first_of(job, members[1:])[0]
        assert left == owner or owner == members[0]


class Copy:
    """A process in the model: a planner, and an action that takes some time."""

    def __init__(self, name: str, rules: Rules, backup_delay: float) -> None:
        self.name = name
        self.start = partial(Planner, {"job": rules}, since=0, backup_delay=backup_delay)
        self.planner = self.start()
        self.offset = 0.0
        self.is_up = True
        self.run: tuple[float, int] | None = None  # until when, and the version after which the run is its own


@settings(max_examples=20, deadline=None)
@given(st.data())
def test_every_tick_runs_once_whatever_the_clocks_show(data):
    """Copies with wrong clocks die and come back. With `all` and `again` no tick is left out, and none overlap."""
    missed = data.draw(st.sampled_from(["all", "latest"]), label="missed")
    rules = Rules(Every(10_000), missed, again=True)
    copies = [Copy(name, rules, 15) for name in "abc"]
    stored = claims.Known(JobRecord(due=0.0, schedule=str(rules.schedule)), 0)
    runner: Copy | None = None
    done: list[float] = []
    begun: Counter[float] = Counter()
    up: list[str] = []
    for now in range(900):
        if now % 20 == 0 and now < 400:
            for copy in copies:
                copy.offset = data.draw(st.sampled_from([0.0, 0.0, 7.0, -7.0]), label="offset")
                copy.is_up = data.draw(st.integers(0, 3), label="is up") > 0
        elif now == 400:
            for copy in copies:
                copy.offset, copy.is_up = 0.0, True
        if runner is not None and not runner.is_up:
            runner.run = runner = None  # its session ends, and `run` with it
        if up != (up := [copy.name for copy in copies if copy.is_up]):
            for copy in copies:
                if copy.is_up:
                    copy.planner.place(up, copy.name, now + copy.offset)
                else:
                    copy.planner = copy.start()  # a new process
        for copy in copies:
            if not copy.is_up:
                continue
            if runner is copy and copy.run is not None:
                if now < copy.run[0]:
                    continue
                stored = claims.Known(stored.record.end("done", took=1.0), stored.version + 1)
                done.append(stored.record.due)
                runner = copy.run = None
                copy.planner.observe("job", stored, now + copy.offset)
            for action in copy.planner.step(now + copy.offset):
                if isinstance(action, ReadRecord):
                    copy.planner.observe("job", stored, now + copy.offset)
                elif isinstance(action, WaitForRun):  # asked again each second
                    copy.planner.observe(
                        "job", None if runner else stored, now + copy.offset, has_ended=runner is None, pause=1
                    )
                else:
                    new = stored.record.begin(action.due, again=True)
                    if runner is not None or new is None:
                        copy.planner.observe("job", None, now + copy.offset, pause=1)
                        continue
                    stored, runner = claims.Known(new, stored.version + 1), copy
                    begun[new.due] += 1
                    copy.run = (now + data.draw(st.sampled_from([1, 1, 3]), label="duration"), stored.version)
    assert len(set(done)) == len(done)
    assert done == sorted(done)
    assert done[-1] >= 880
    missing = {10.0 * n for n in range(1, 89)} - {*done}
    assert missed == "latest" or all(begun[due] == 3 for due in missing), (
        "only what was interrupted three times is given up"
    )
