"""The scheduling decisions of one process: which tick is due, who tries to claim it, and when to check again.

There is no coordinator. Every process computes the same order of the members for each job. The first member claims the
job's ticks when they are due. The second member checks one session timeout later, so a member that hangs, or whose
clock is slow, delays a tick but does not lose it. Only the cell decides who runs a tick: if two processes try, one
wins.

Nothing is queued. The ticks that are due follow from the job's record, which has the last claimed tick. The planner
does no I/O, and returns actions instead:

    step(now) -> ReadRecord   read the job's record, then call `observe`
                 WaitForRun   the record says that the job is running: wait until it ends, then `observe`
                 ClaimTick    claim this tick and run it, then `observe`

An operator's pause or request for a run is a field of the record. `reread` says that such a field has changed.

A changed schedule begins with its next tick. During a rollout, the processes of each release claim by their own
schedule, and neither release corrects the other's record.

Start with `next_tick`, then `Planner.step`. Times are seconds since 1970, on this process's clock.
"""

import heapq
import itertools
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import xxhash

from synod.client._internal import claims
from synod.formats.jobs import JobRecord, Schedule, latest

from ._decorators import MISSED_AFTER_S, Missed

TRY: Final = 2
"""Number of members that look after each job."""

STEP_MAX: Final = 100
"""Maximum number of jobs that one step decides on, which takes some milliseconds: then other work gets its turn."""

PAUSED_S: Final = 60.0
"""Interval at which the record of a paused job is read, in case the tool that resumed the job died before it told the members."""

_MOMENT_S: Final = 0.001
"""The resolution of ticks."""


@dataclass(frozen=True)
class Rules:
    """A job's scheduling options; see `cron` for the fields."""

    schedule: Schedule
    missed: Missed = "latest"
    late: float = math.inf
    again: bool = False


class ReadRecord(NamedTuple):
    """Read the record of this job."""

    job: str


class WaitForRun(NamedTuple):
    """Wait until the znode `run` of this job is gone."""

    job: str
    known: claims.Known


class ClaimTick(NamedTuple):
    """Claim this tick and run it."""

    job: str
    due: float
    known: claims.Known
    is_manual: bool = False


type Action = ReadRecord | WaitForRun | ClaimTick


class NextTick(NamedTuple):
    """The tick that a job runs next."""

    due: float
    """It is owed if it is not later than now; infinity if there is none."""
    oldest: float
    """The first tick that was not claimed: the same one, or an earlier one that is dropped."""


def next_tick(rules: Rules, record: JobRecord, *, now: float, since: float) -> NextTick:
    """Return the tick that the job runs next.

    Args:
        rules: of the job.
        record: of the job. If it says `running`, the run was interrupted.
        now: the present time.
        since: the time since which this process knows the schedule, which counts if it has changed.
    """
    too_old = now - rules.late
    since = record.since if record.schedule == str(rules.schedule) else since
    unclaimed = after = max(record.due, since, too_old - _MOMENT_S)
    if record.is_interrupted:
        if record.starts:  # `late` does not apply to a tick that was begun
            if rules.again and not record.is_given_up:
                return NextTick(record.due, record.due)
        elif too_old <= record.due:  # one that was claimed and never begun counts as not claimed
            newer = None if rules.missed == "all" else latest(rules.schedule, unclaimed, now)
            return NextTick(record.due if newer is None else newer, record.due)
    if rules.missed != "all" and (ended := record.began + record.took) <= now + MISSED_AFTER_S:
        after = max(after, ended)  # ticks that passed during a run are dropped
    oldest = rules.schedule.after(after)
    if oldest > now and record.starts > 1:
        # This run began again, maybe long after its tick. The latest tick that was missed before it is still owed.
        missed = latest(rules.schedule, unclaimed, min(record.began, now))
        if missed is not None:
            return NextTick(missed, missed)
    owed = None if rules.missed == "all" or oldest > now else latest(rules.schedule, after, now)
    return NextTick(oldest if owed is None else owed, oldest)


class _State:
    """A job as this process knows it.

    Attributes:
        known: its record; None if it must be read.
        was_seen_ending: whether there was no znode `run` when the record said `running`.
        place: 0 if this process is the first to claim its ticks, 1 for the second; None for others.
        is_busy: whether an action for it is under way.
        is_stale: whether an operator may have changed the record during that action.
        number: of the entry in the agenda that counts; earlier ones are void.
    """

    __slots__ = ("first", "is_busy", "is_stale", "known", "number", "place", "rules", "was_seen_ending")

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.known: claims.Known | None = None
        self.was_seen_ending = False
        self.place: int | None = None
        self.is_busy = False
        self.is_stale = False
        self.number = 0
        self.first: tuple[str, ...] = ()


class Planner:
    """Decides the next action for each scheduled job of one process.

    Attributes:
        since: when this process began.

    Args:
        jobs: the rules of each job by its name.
        since: when this process started.
        backup_delay: seconds after which the second member checks whether a tick was claimed.
    """

    def __init__(self, jobs: Mapping[str, Rules], *, since: float, backup_delay: float) -> None:
        self._jobs = {name: _State(rules) for name, rules in jobs.items()}
        self.since = since
        self._backup_delay = backup_delay
        self._agenda: list[tuple[float, int, str]] = []
        self._numbers = itertools.count(1)
        self._members: frozenset[str] = frozenset()

    @property
    def wakes_at(self) -> float:
        """When `step` has something to do next; infinity if that depends on others."""
        return self._agenda[0][0] if self._agenda else math.inf

    def place(self, members: Iterable[str], me: str, now: float) -> None:
        """Note the members that run these jobs, and compute which of them this process looks after.

        A job that comes to this process is looked at now, as its record may be owed a tick.
        """
        members = frozenset(members)
        gone, came = self._members - members, members - self._members
        self._members = members
        for name, state in self._jobs.items():
            if not gone.isdisjoint(state.first):
                state.first = first_of(name, members)
            elif came:
                state.first = first_of(name, (*state.first, *came))
            place = state.first.index(me) if me in state.first else None
            if place != state.place:
                state.place = place
                if not state.is_busy:
                    state.known = None
                    self._check_at(name, state, now)

    def reread(self, now: float) -> None:
        """Read all records again: an operator has changed one of them."""
        for name, state in self._jobs.items():
            state.is_stale = state.is_busy
            if not state.is_busy:
                state.known = None
                self._check_at(name, state, now)

    def _check_at(self, name: str, state: _State, when: float) -> None:
        state.number = next(self._numbers)
        if state.place is not None and when < math.inf:
            heapq.heappush(self._agenda, (when, state.number, name))

    def step(self, now: float) -> list[Action]:
        """Return what to do now. Each action must be answered by `observe`. There is more to do if `wakes_at` has passed."""
        actions: list[Action] = []
        for _ in range(STEP_MAX):
            if not self._agenda or self._agenda[0][0] > now:
                break
            _, number, name = heapq.heappop(self._agenda)
            state = self._jobs[name]
            if number != state.number or state.is_busy or state.place is None:
                continue
            action = self._decide(name, state, state.place, now)
            if action is not None:
                state.is_busy = True
                actions.append(action)
        return actions

    def _decide(self, name: str, state: _State, place: int, now: float) -> Action | None:
        if state.known is None:
            return ReadRecord(name)
        record = state.known.record
        if record.state == "running" and not state.was_seen_ending:
            return WaitForRun(name, state.known)
        if record.paused:
            state.known = None
            self._check_at(name, state, now + PAUSED_S)
            return None
        due, oldest = next_tick(state.rules, record, now=now, since=self.since)
        when = oldest + place * self._backup_delay  # not of `due`, which may move on with the time
        if when <= now:
            return ClaimTick(name, due, state.known)
        if record.requested:  # a tick that is owed answers the request: a later tick would skip it
            if due <= now:
                return ClaimTick(name, due, state.known)
            return ClaimTick(name, round(max(now, record.due + _MOMENT_S), 3), state.known, is_manual=True)
        if place:
            state.known = None  # by then the first member has written it
        self._check_at(name, state, when)
        return None

    def observe(
        self, job: str, known: claims.Known | None, now: float, *, has_ended: bool = False, pause: float = 0.0
    ) -> None:
        """Note the result of an action.

        Args:
            job: its name.
            known: the record as it is now; None if it must be read again.
            now: the present time.
            has_ended: whether there was no znode `run`.
            pause: seconds until the next action for this job.
        """
        state = self._jobs[job]
        state.is_busy = False
        state.known = None if state.is_stale else known
        state.is_stale = False
        state.was_seen_ending = has_ended
        self._check_at(job, state, now + pause)


def first_of(job: str, members: Iterable[str]) -> tuple[str, ...]:
    """Return the members that look after a job, in order; the same in every process (rendezvous hashing).

    If a member leaves, only its own jobs move.
    """
    key = job.encode(errors="surrogatepass") + b"\0"
    return tuple(heapq.nsmallest(TRY, members, key=lambda member: (_hash(key + member.encode()), member)))


def _hash(data: bytes) -> int:
    return xxhash.xxh3_64_intdigest(data)
