"""The record of a job: which scheduled run was claimed last, and its outcome. This module does no I/O.

A *tick* is a time at which a job is due. That time identifies the run in every process, whatever the clocks show. The
record stores the last claimed tick, and `begin` decides whether another tick can be claimed. The znode `run` below the
record exists while the job is running. So a record in the state `running` without that znode means that the process
died, and the run was interrupted.

Start with `JobRecord.begin`. `client/locks/_claim` writes the records.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final, Literal, NamedTuple, cast

from synod.base import UserError

State = Literal["new", "running", "done", "failed", "interrupted"]

DEATHS_MAX: Final = 3
"""Number of processes that may die in the run of one tick. A job that kills its process must not kill each one."""

REVISIONS_MAX: Final = 100
"""Number of revisions that a record keeps. During a rollout an old process that restarts finds its own revision there."""

OUTCOMES_MAX: Final = 5
"""Number of earlier outcomes that a record keeps."""

HISTORY_MAX: Final = 10
"""Number of runs that a record describes in full. The record is written twice for each run, so it must stay small."""

ERROR_CHARS_MAX: Final = 300
"""Maximum length of the error text that a record keeps."""


class Outcome(NamedTuple):
    """The result of one scheduled run."""

    due: float
    state: str
    took: float


class PastRun(NamedTuple):
    """One run in the history of a job. `JobRecord` describes the fields."""

    due: float
    began: float
    took: float
    state: str
    by: str = ""
    error: str = ""
    is_manual: bool = False


class Request(NamedTuple):
    """Who asked to pause a job or to start it, why, and when."""

    by: str
    why: str
    at: float


@dataclass(frozen=True, slots=True)
class JobRecord:
    """The state of a job, as stored in the cell. Times are seconds since 1970.

    Attributes:
        due: the last tick that was claimed; minus infinity for a job that never ran.
        state: of that tick. `running` without a znode `run` means that its process has died.
        starts: number of times that the run of this tick was begun; 0 if it was claimed and never begun.
        stops: how many of these ended because their process stopped in order.
        by: names the process that has claimed it.
        began: when it was begun last, by that process's clock.
        took: seconds that the run took, once it has ended.
        error: the text of the error with which it failed.
        schedule: when the job is due, as a text.
        since: when this schedule replaced another one: earlier ticks of it are not owed.
        revision: of the last claim, for work that is done once for each revision.
        revisions: the last revisions that were done.
        last: the last outcomes, the newest last. A stored record may have only these, and no `history`.
        claim: identifies the claim, to find it after a lost reply.
        environment: the `SYNOD_ENV` that owns the job; None if no owner is recorded yet.
        forget_after: seconds without a change after which the record may be deleted; 0 keeps it forever.
        history: the last runs that have ended, the newest last.
        runner: `scheduler` if `Jobs` claims the ticks, which honors `paused` and `requested`.
        paused: while this is set, no tick can be claimed.
        requested: an operator wants a run now. The next claim removes this.
        is_manual: whether the last tick is the time of such a request, instead of a time of the schedule.
        more: fields that another release of synod has written.
    """

    due: float = -math.inf
    state: State = "new"
    starts: int = 0
    stops: int = 0
    by: str = ""
    began: float = 0.0
    took: float = 0.0
    error: str = ""
    schedule: str = ""
    since: float = 0.0
    revision: str = ""
    revisions: tuple[str, ...] = ()
    last: tuple[Outcome, ...] = ()
    claim: str = ""
    more: Mapping[str, Any] = field(default_factory=dict)
    environment: str | None = None
    forget_after: float = 0.0
    history: tuple[PastRun, ...] = ()
    runner: str = ""
    paused: Request | None = None
    requested: Request | None = None
    is_manual: bool = False

    @classmethod
    def decode(cls, data: bytes, path: str) -> JobRecord:
        """Read a record from the data of its znode.

        Raises:
            UserError: the znode holds something else.
        """
        try:
            values = dict(json.loads(data or b"{}"))
            known = {name: values.pop(name) for name in _NAMES if name in values}
            if "last" in known:
                known["last"] = tuple(Outcome(*outcome) for outcome in known["last"])
            if "revisions" in known:
                known["revisions"] = tuple(known["revisions"])
            if "history" in known:
                known["history"] = tuple(_past_run(*run) for run in known["history"])
            for name in ("paused", "requested"):
                if known.get(name) is not None:
                    by, why, at, *_ = known[name]
                    known[name] = Request(str(by), str(why), float(at))
            record = cls(**known, more=values)
            if (
                record.due + record.starts + record.stops + record.began + record.took + record.since < math.inf
                and record.state in _STATES
                and record.forget_after >= 0
            ):
                return record
        except ValueError, TypeError:
            pass
        raise UserError(
            f"The znode {path} does not hold the record of a job. Nothing was claimed. Use another path, or delete "
            "the znode."
        )

    def encode(self) -> bytes:
        """Return the data of the record's znode; fields with their default value are left out."""
        values = {name: getattr(self, name) for name in _NAMES if getattr(self, name) != getattr(_NEW, name)}
        return json.dumps({**values, **self.more}, ensure_ascii=False, separators=(",", ":")).encode(
            errors="surrogatepass"
        )

    @property
    def is_interrupted(self) -> bool:
        """Whether the last run has not come to its end, if there is no znode `run` now."""
        return self.state in ("running", "interrupted")

    @property
    def is_given_up(self) -> bool:
        """Whether an interrupted run must not begin again. An update that stops each process is not the job's fault."""
        return self.starts - self.stops >= DEATHS_MAX

    def is_expired(self, idle: float) -> bool:
        """Whether the record may be deleted after this many seconds without a change. Revisions and pauses never expire."""
        return 0 < self.forget_after < idle and not self.revisions and not self.paused

    def begin(
        self,
        due: float,
        *,
        apart: float = 0.0,
        again: bool = False,
        revision: str | None = None,
        is_manual: bool = False,
    ) -> JobRecord | None:
        """Return the record for a run of this tick, or None if it must not begin.

        Args:
            due: the tick.
            apart: minimum distance in seconds from the last tick.
            again: whether the last tick is begun again if its run was interrupted.
            revision: the work is done once for each revision, whatever the time. After it was given up, the next start is
                counted as the first.
            is_manual: the tick stands for an operator's request, which only one run may answer.
        """
        if self.paused or (is_manual and not self.requested):
            return None
        starts = stops = 0
        if revision is not None:
            if revision in self.revisions:
                return None
            due = max(due, self.due)
            if self.is_interrupted and revision == self.revision and not self.is_given_up:
                starts, stops = self.starts, self.stops
        elif not (due > self.due and due >= self.due + apart):
            # Ticks are claimed in order. One that was claimed and never begun counts as not claimed. With `apart` each
            # process has its own time for a tick, and that of the next one may be a little earlier.
            if due < self.due - apart or not self.is_interrupted or (self.starts and not again) or self.is_given_up:
                return None
            due, starts, stops, is_manual = self.due, self.starts, self.stops, self.is_manual
        last, history = self.last, self.history
        if self.state == "running" and self.starts:
            last = _with_last(last, Outcome(self.due, "interrupted", 0.0))
            history = (*history, self.as_past("interrupted"))[-HISTORY_MAX:]
        return replace(
            self,
            due=due,
            state="running",
            starts=starts + 1,
            stops=stops,
            took=0.0,
            error="",
            last=last,
            revision=revision or "",
            history=history,
            requested=None,
            is_manual=is_manual,
        )

    def end(self, state: State, *, took: float, error: str = "", by_stop: bool = False) -> JobRecord:
        """Return the record for a run that has ended, perhaps because its process stops in order."""
        revisions = self.revisions
        if self.revision and state == "done":
            revisions = (*revisions, self.revision)[-REVISIONS_MAX:]
        last = _with_last(self.last, Outcome(self.due, state, took))
        ended = replace(
            self,
            state=state,
            stops=self.stops + by_stop,
            took=took,
            error=error[:ERROR_CHARS_MAX],
            revisions=revisions,
            last=last,
            claim="",
        )
        return replace(ended, history=(*self.history, ended.as_past(state))[-HISTORY_MAX:])

    def as_past(self, state: str) -> PastRun:
        """Describe the last run for the history."""
        return PastRun(self.due, self.began, self.took, state, self.by, self.error, self.is_manual)

    def withdraw(self) -> JobRecord:
        """Return the record for a claim whose run never began: that start does not count."""
        return replace(self, state="interrupted", starts=self.starts - 1, claim="")


def _past_run(*values: Any) -> PastRun:  # noqa: ANN401 -- JSON
    """Read a run of the history. A later release may append fields."""
    due, began, took, state, by, error, is_manual, *_ = values
    return PastRun(float(due), float(began), float(took), str(state), str(by), str(error), bool(is_manual))


def _with_last(last: Sequence[Outcome], outcome: Outcome) -> tuple[Outcome, ...]:
    return (*last, outcome)[-OUTCOMES_MAX:]


_NAMES: Final = tuple(name.name for name in fields(JobRecord) if name.name != "more")
_STATES: Final = cast("tuple[str, ...]", State.__args__)  # type: ignore[attr-defined]
_NEW: Final = JobRecord()
