"""An APScheduler 3 executor that runs a job only if this process wins the claim for the scheduled time.

Every process has the same scheduler with the same jobs, and each tries to claim a run when it is due. This has to be an
executor, which both knows the scheduled times and may skip a run. A listener cannot skip a run, and a decorator does
not know the scheduled time.

`Once.submit_job` forwards the job to the user's own executor, with a wrapper around the job's function. The wrapper
first claims the run, unless this machine's clock is far ahead.
"""

import contextlib
import logging
import re
from collections.abc import Callable, Coroutine, Iterable, Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

from apscheduler.events import EVENT_ALL_JOBS_REMOVED, EVENT_JOB_ADDED, EVENT_JOB_REMOVED
from apscheduler.executors.base import BaseExecutor
from apscheduler.executors.pool import ProcessPoolExecutor
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from synod.base import BadArguments, SynodError, UserError
from synod.client import BlockingClaim, Cell, Claim, process_cell
from synod.client._internal import arguments, claims, current_environment, is_at_edge, job_path
from synod.formats.jobs import JobRecord
from synod.framework.jobs import CheckedClock
from synod.runtime.libraries import private_imports, require_fields

from ._client import SharedClient
from ._manual_runs import ManualRuns

with private_imports("apscheduler"):
    from apscheduler.util import get_callable_name, iscoroutinefunction_partial

_DRAWN: Final = re.compile("[0-9a-f]{12}4[0-9a-f]{3}[89ab][0-9a-f]{15}")
"""The form of `uuid4().hex`, which APScheduler draws for a job without an id. It differs in each process of a program.

APScheduler does not note that it has drawn an id, so one of the program that has this form counts as drawn."""

_APART: Final = 0.99
"""Minimum distance of two runs of an `interval`, as a share of it. It is below 1, as the times are rounded."""

_DAY_S: Final = 86_400.0
_MONTH_DAYS: Final = 365 / 12
_SHORTER_DAYS: Final = 2.5
"""By so many days a number of months may be shorter than on average, as from February to March."""

_CHANGE_S: Final = 7_200.0
"""A day may be shorter by this time in seconds when the clocks change."""

_SAME_S: Final = 0.001
"""Times that differ by less than this number of seconds are the same tick."""

_CLAIM_DELAY_S: Final = 3_600.0
"""Seconds by which another process may claim a run after its `misfire_grace_time`, because of a slow cell or clock."""

type _Claims = Callable[[Cell], Coroutine[Any, Any, Claim | None]]


class _Skipped:
    def __repr__(self) -> str:
        return "synod.apscheduler.SKIPPED"


SKIPPED: Final = _Skipped()
"""The `retval` of APScheduler's job event when this process skipped a run because another process claimed it."""


class Once(BaseExecutor):
    """An APScheduler 3 executor that wraps another executor, so that each run of a job executes in only one process.

    `cron` and `date` triggers fire at the same times in all processes, and each of those times runs once. With an
    `interval` trigger, a run starts only if the last run in any process started at least one interval ago. A run
    that you request with `modify_job(next_run_time=...)` is exempt from that rule. A job without a trigger is due
    when a process adds it, so it may run in several processes.

    A requested run is skipped with a warning if a run is already in progress. If you request a job's first run within
    10 s of adding the job, every process is assumed to make the same request at startup, and the interval still
    applies. A run that is skipped for that reason also logs a warning.

    Use `synod.once` for startup work. With `next_run_time=now` in `add_job`, a `cron` job runs in every process that
    starts.

    A run that becomes due during a run in any process is skipped, regardless of `max_instances`. For async jobs, use
    `AsyncIOScheduler` with `Once(AsyncIOExecutor())`. A process that is disconnected from the cell cancels an async job
    before it loses its claim on the run. A sync job cannot be canceled, so it can overlap with the next run.

    Each job needs an `id` in `add_job`, or a function that no other job uses, so that the processes can identify it.
    Otherwise the job does not run, and an error is logged when you add it. An `id` of 32 hex digits may be mistaken for
    one that APScheduler generated, so give it a prefix.

    For a job that must run in every process, use an executor without `Once`. For example, pass
    `executors={"default": Once(...), "here": ThreadPoolExecutor()}`, and select the second executor with
    `add_job(..., executor="here")`. Also use it for a job that only one process adds, such as "send this email in an
    hour".

    Functions are identified by name. Two lambdas in the same scope count as the same function, and so do two partials
    of one function, so give each of those jobs an `id`.

    A process whose clock is more than a minute ahead of the cell's runs no jobs. Its claims would otherwise consume
    the other processes' runs until their clocks caught up.

    A run is not retried if its process dies. If the cell is unreachable, the run does not start, and APScheduler
    logs the error. The cell's addresses come from `SYNOD_CELL` or the client config file.

    Example:
        ```python
        scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor(), app="shop")})
        scheduler.add_job(send_report, "cron", hour=3, id="report")
        scheduler.start()
        ```

    Args:
        executor: The executor that runs the jobs. It may use threads, an event loop or greenlets.
        app: The application's name in the cell, `"apscheduler"` by default. Two applications that use one cell need
            different names. The job records are stored in `/jobs/APP`.

    Raises:
        UserError: `executor` is a process pool, which is not supported.
        BadArguments: `executor` is not an APScheduler 3 executor, or `app` is empty or contains a slash.
    """

    def __init__(self, executor: BaseExecutor, *, app: str = "apscheduler") -> None:
        super().__init__()
        if isinstance(executor, ProcessPoolExecutor):
            raise UserError("Once cannot run jobs in a process pool. Use an executor with threads.")
        if not isinstance(executor, BaseExecutor):
            raise BadArguments(f"executor must be an APScheduler 3 executor, got {executor!r}")
        if not arguments.text(app, "`app`") or "/" in app:
            raise BadArguments(f"app must be a non-empty name without '/', got {app!r}")
        # `_distance` and `_path_of` recognize triggers by these attributes. Without them, each process would run a job.
        require_fields("apscheduler", IntervalTrigger, "interval_length", "jitter")
        require_fields("apscheduler", CronTrigger, "jitter")
        require_fields("apscheduler", DateTrigger, "run_date")
        require_fields("apscheduler", OrTrigger, "triggers")
        self._executor = executor
        self._app = app
        self._users: dict[str, str | None] = {}  # for each function the id of its only job; None if there are several
        self._dated: set[str] = set()  # those of them whose job was due at a single date
        self._requests = ManualRuns()
        self._client = SharedClient()
        self._clock = CheckedClock()
        self._directory = f"/jobs/{app}"
        self._alias = ""

    def start(self, scheduler: Any, alias: str) -> None:  # noqa: ANN401 -- APScheduler has no annotations
        """Start the other executor; APScheduler calls this."""
        super().start(scheduler, alias)
        self._alias = alias
        self._started_by = scheduler
        self._log = logging.getLogger(f"apscheduler.executors.{alias}")
        if is_at_edge():
            self._log.warning("%s: jobs run in the cell, and not at this edge site", self._directory)
        self._executor.start(scheduler, alias)
        scheduler.add_listener(self._look_at_new, EVENT_JOB_ADDED)
        scheduler.add_listener(self._forget, EVENT_JOB_REMOVED | EVENT_ALL_JOBS_REMOVED)

    def shutdown(self, wait: bool = True) -> None:
        """Shut the other executor down; APScheduler calls this."""
        self._started_by.remove_listener(self._look_at_new)
        self._started_by.remove_listener(self._forget)
        self._users.clear()  # the scheduler forgets its jobs as well
        self._requests.removed(None)
        self._executor.shutdown(wait)
        self._client.close_soon()

    def submit_job(self, job: Any, run_times: Iterable[datetime]) -> None:  # noqa: ANN401 -- as above
        """Run a job at these times if this process gets them; APScheduler calls this when the job is due.

        Raises:
            UserError: the processes cannot know that they mean the same job. APScheduler logs it.
        """
        if is_at_edge():
            return
        times = _RunTimes(run_times)
        path, apart = self._path_of(job), _distance(job.trigger)
        cause = self._requests.cause_of(job, times.all) if apart else "trigger"
        tick = claims.Tick(
            0.0,
            apart,
            by=claims.process_name(),
            schedule=str(job.trigger),
            environment=current_environment(),
            forget_after=_forget_after(job, apart, times.all),
        )

        async def claim(cell: Cell) -> Claim | None:
            await self._clock.check(cell, self._directory, times.present)
            due = times.present or datetime.now(UTC)
            is_first = due in times.all[:1]  # only the first time can be a requested one
            present = tick._replace(
                due=round(due.timestamp(), 3), apart=0.0 if is_first and cause == "request" else apart
            )
            claimed = await claims.claim(cell, path, present, limit=None)
            if claimed is None:
                await self._log_skipped(cell, job, path, due, is_requested=is_first and cause != "trigger")
            return claimed

        run = self._coroutine(job.func, claim) if _is_async(job) else self._function(job.func, claim)
        self._executor.submit_job(_GuardedJob(job, run), times)

    def _do_submit_job(self, job: Any, run_times: Any) -> None:  # noqa: ANN401 -- as above
        raise NotImplementedError  # abstract in APScheduler; only its own `submit_job` calls it

    def _coroutine(self, function: Callable[..., Any], claim: _Claims) -> Callable[..., Any]:
        async def run(*args: object, **kwargs: object) -> object:
            with self._client.in_use():
                claimed = await claim(await self._client.get())
                if claimed is None:
                    return SKIPPED
                async with claimed:
                    return await function(*args, **kwargs)

        return run

    def _function(self, function: Callable[..., Any], claim: _Claims) -> Callable[..., Any]:
        def run(*args: object, **kwargs: object) -> object:
            cell = process_cell()
            claimed = cell.run(claim(cell.cell))
            if claimed is None:
                return SKIPPED
            with BlockingClaim(cell, claimed):
                return function(*args, **kwargs)

        return run

    async def _log_skipped(self, cell: Cell, job: Any, path: str, due: datetime, *, is_requested: bool) -> None:  # noqa: ANN401 -- as above
        """Log why a run is skipped, because APScheduler only logs that it was executed successfully."""
        with contextlib.suppress(SynodError):
            data, stat = await cell.get(path)
            record = JobRecord.decode(data, path)
            began = datetime.fromtimestamp(record.began, due.tzinfo)
            if stat.children_count and due.timestamp() > record.due + _distance(job.trigger) + _SAME_S:
                self._log.warning(
                    'Run of job "%s" (id %s) at %s skipped: the run that %s started at %s is still running',
                    *(job, job.id, due, record.by, began),
                )
            else:
                self._log.log(
                    logging.WARNING if is_requested else logging.INFO,
                    'Run of job "%s" (id %s) at %s skipped: %s started a run at %s',
                    *(job, job.id, due, record.by, began),
                )

    def _path_of(self, job: Any) -> str:  # noqa: ANN401 -- as above
        """Return the path of a job's record, the same in all processes."""
        name = job.id
        if _DRAWN.fullmatch(name):
            function = job.func_ref or _reference(job.func)
            if hasattr(job.trigger, "run_date"):
                self._dated.add(function)
            if self._users.setdefault(function, job.id) != job.id:
                self._users[function] = None
                raise UserError(
                    f"the job {job.name!r} needs an `id` in add_job, such as id='report', because other jobs have the "
                    "same function. The job will not run in this process. An id of 32 hex digits looks generated, and "
                    "needs a prefix. If the job belongs to this process only, give it an executor without synod's Once."
                )
            name = function.replace(":", ".")
        return job_path(self._app, name)

    def _forget(self, event: Any) -> None:  # noqa: ANN401 -- as above
        """Let another job have the function of one that was removed, as when a program loads its jobs again.

        Not after a single date: the next job with this function is another one, such as the mail to another person.
        """
        removed = getattr(event, "job_id", None)  # None stands for all jobs
        self._requests.removed(removed)
        for function, user in tuple(self._users.items()):
            if user is not None and function not in self._dated and removed in (None, user):
                self._users.pop(function, None)

    def _look_at_new(self, event: Any) -> None:  # noqa: ANN401 -- as above
        """Report immediately that a job cannot run, and not only when it is due."""
        job = self._started_by.get_job(event.job_id, event.jobstore)
        if job is not None and job.executor == self._alias:
            try:
                self._path_of(job)
                if _distance(job.trigger):
                    self._requests.added(job)
            except UserError as error:
                self._log.error("%s", error)


def _reference(function: Callable[..., Any]) -> str:
    """Return `module:name` of a nested function, a lambda or a partial, for which APScheduler has no reference."""
    while isinstance(function, partial):
        function = function.func
    return f"{getattr(function, '__module__', None)}:{get_callable_name(function)}"


def _is_async(job: Any) -> bool:  # noqa: ANN401 -- as above
    return bool(iscoroutinefunction_partial(job.func))


def _forget_after(job: Any, apart: float, times: list[datetime]) -> float:  # noqa: ANN401 -- as above
    """Return the seconds after which no process can run these times any more, so that the record may go; 0 for never."""
    if not (apart or isinstance(job.trigger, CronTrigger | DateTrigger)):
        return 0.0  # a custom trigger may have state, so only APScheduler asks it for the next time
    grace: float | None = job.misfire_grace_time
    following: datetime | None = job.trigger.get_next_fire_time(times[-1], times[-1]) if times else None
    if following is None:  # without a grace time, a process that starts next year would run a past date again
        return 0.0 if grace is None else apart + grace + _CLAIM_DELAY_S
    return round(max((following - times[-1]).total_seconds(), apart) + (grace or 0) + claims.KEEP_S)


def _distance(trigger: Any) -> float:  # noqa: ANN401 -- as above
    """Return the minimum distance in seconds between two runs.

    Raises:
        UserError: each process would have other times for the same runs.
    """
    several = getattr(trigger, "triggers", ())
    if getattr(trigger, "jitter", None) or any(getattr(one, "jitter", None) for one in several):
        raise UserError(
            f"the trigger {trigger} has a `jitter`, so each process would schedule the same run at a different "
            "time. The job will not run. Remove the jitter."
        )
    if any(hasattr(one, "interval_length") for one in several):
        raise UserError(
            f"the trigger {trigger} combines an interval with other triggers, and each process counts an "
            "interval from its own start. The job will not run. Use `cron` instead of the interval."
        )
    if hasattr(trigger, "interval_length"):
        return float(trigger.interval_length) * _APART
    return _calendar_distance(trigger)


def _calendar_distance(trigger: Any) -> float:  # noqa: ANN401 -- as above
    """Return the same for a `calendarinterval`, which each process counts from the day of its start; 0 for other triggers."""
    if not hasattr(trigger, "years"):  # a trigger of the program itself may have `days` that mean something else
        return 0.0
    years, months, weeks, days = trigger.years, trigger.months, trigger.weeks, trigger.days
    months += 12 * years
    length = days + 7 * weeks + (months * _MONTH_DAYS - _SHORTER_DAYS if months else 0)
    return float(max(0.0, length * _DAY_S - _CHANGE_S))


class _RunTimes:
    """The scheduled times of a job. `present` is the time that the executor is running.

    An executor skips times that are too far in the past, and does not tell the job's function which time it runs.
    """

    def __init__(self, times: Iterable[datetime]) -> None:
        self.all = list(times)
        self.present: datetime | None = None

    def __iter__(self) -> Iterator[datetime]:
        for time in self.all:
            self.present = time
            yield time


class _GuardedJob:
    """An APScheduler job whose function is replaced by the wrapper that claims the run."""

    def __init__(self, job: Any, function: Callable[..., Any]) -> None:  # noqa: ANN401 -- as above
        self._job = job
        self.func = function

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 -- as above
        return getattr(self._job, name)

    def __str__(self) -> str:
        return str(self._job)
