"""The decorators that declare jobs: `cron`, `every`, `once` and `leader`.

A decorator only attaches a `JobSpec` to the function, so a test can still call the function directly. There is no
registry, and importing a module starts no job. `Jobs` runs the functions that it is given.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal, TypeVar, get_args

from synod.base import BadArguments, UserError
from synod.client import arguments, claims

from ._schedule import Schedule, cron_schedule, every_schedule

Function = TypeVar("Function", bound=Callable[..., Any])

Missed = Literal["latest", "all", "skip"]
Interrupted = Literal["skip", "again"]

LATE_S: Final = 3_600.0
"""Default for `late`: a tick that no process could run is dropped after an hour."""

MISSED_AFTER_S: Final = 60.0
"""With `missed="skip"`, a tick counts as missed after this time. It is longer than another process needs to notice that
the one whose turn it was has died."""

_MARK: Final = "__synod_job__"


class _Default(str):
    """A default value that can be told apart from the same string passed by the caller."""

    __slots__ = ()


_UTC: Final = _Default("UTC")


@dataclass(frozen=True, kw_only=True)
class JobSpec:
    """The options that a decorator has attached to a function; see `cron` for the fields.

    Attributes:
        kind: the decorator.
        name: None uses the module and the name of the function.
        schedule: makes the schedule from the job's name; None for work without one.
        is_zone_assumed: whether the schedule depends on the time zone, and the caller has not chosen one.
    """

    kind: Literal["schedule", "once", "leader"]
    name: str | None = None
    schedule: Callable[[str], Schedule] | None = None
    missed: Missed = "latest"
    late: float = LATE_S
    interrupted: Interrupted = "skip"
    timeout: float | None = None
    revision: str = ""
    is_zone_assumed: bool = False


@dataclass(frozen=True)
class Job:
    """A decorated function with its name and schedule."""

    name: str
    function: Callable[..., Any]
    mark: JobSpec
    schedule: Schedule | None
    takes_run: bool
    is_coroutine: bool
    environment: str = ""

    @property
    def text(self) -> str:
        """The schedule as the job's record keeps it."""
        return self.mark.kind if self.schedule is None else str(self.schedule)


def cron(
    expression: str,
    *,
    tz: str = _UTC,
    name: str | None = None,
    missed: Missed = "latest",
    late: float | None = None,
    interrupted: Interrupted = "skip",
    timeout: float | None = None,
) -> Callable[[Function], Function]:
    """Run the function on a cron schedule. Each run executes in only one process.

    Args:
        expression: minute, hour, day, month and weekday, as in "0 3 * * *". With six fields, seconds come first.
        tz: the time zone of the expression. The default is UTC, regardless of the machine's zone or `TZ`.
        name: the job's name in the cell; by default, the function's module and name. Set it to be able to move or
            rename the function.
        missed: what to do about runs that were due while no process was up: run the `latest`, run `all` of them in
            order, or `skip` them.
        late: a run does not start more than this many seconds after its scheduled time. The default is 3600, or
            unlimited with missed="all".
        interrupted: what to do if the process dies or stops during a run: `skip` the rest, or start `again`, unless
            three processes have died in that run.
        timeout: seconds after which a run is stopped.
    """
    schedule = cron_schedule(expression, "UTC" if tz is _UTC else tz)
    mark = _scheduled(lambda _: schedule, name, missed, late, interrupted, timeout)
    return _marked(replace(mark, is_zone_assumed=tz is _UTC and schedule.depends_on_zone))


def every(
    period: float | timedelta,
    *,
    name: str | None = None,
    missed: Missed = "latest",
    late: float | None = None,
    interrupted: Interrupted = "skip",
    timeout: float | None = None,
) -> Callable[[Function], Function]:
    """Run the function once per period. Each run executes in only one process.

    The scheduled times are the multiples of the period since 1970, shifted by an amount derived from the job's name. So
    all processes agree on them, regardless of when they started.

    Args:
        period: in seconds, or as a timedelta.
        name: see `cron`, also for the other arguments.
        missed: see `cron`.
        late: see `cron`.
        interrupted: see `cron`.
        timeout: see `cron`.
    """
    every_schedule(period, "")  # refuse a wrong period here
    return _marked(_scheduled(lambda job: every_schedule(period, job), name, missed, late, interrupted, timeout))


def once(*, revision: str, name: str | None = None, timeout: float | None = None) -> Callable[[Function], Function]:
    """Run the function once for each revision, in one process, before any of them serves.

    The others wait until it is done. If it fails, those that waited raise JobFailed. A process that starts later tries
    again.

    Args:
        revision: a text that changes when the work must be done again, such as a commit or a version.
        name: see `cron`.
        timeout: seconds after which the run is stopped.
    """
    if not 0 < len(arguments.text(revision, "a revision")) <= claims.REVISION_CHARS_MAX:
        raise BadArguments(
            f"revision is a text of 1 to {claims.REVISION_CHARS_MAX} characters that changes with each release, such as a commit; "
            "nothing was done"
        )
    return _marked(JobSpec(kind="once", name=_name(name), revision=revision, timeout=_positive(timeout, "timeout")))


def leader(function: Function | None = None, /, *, name: str | None = None) -> Any:  # noqa: ANN401 -- with or without arguments
    """Run the function continuously in one process at a time: `@leader`, or `@leader(name="...")`.

    When that process stops or dies, another process takes over. If the function returns, it is called again after a
    second. If it raises, it is retried with exponential backoff, up to a minute.
    """
    mark = _marked(JobSpec(kind="leader", name=_name(name)))
    return mark if function is None else mark(function)


def _scheduled(
    schedule: Callable[[str], Schedule],
    name: str | None,
    missed: Missed,
    late: float | None,
    interrupted: Interrupted,
    timeout: float | None,
) -> JobSpec:
    for what, value, kinds in (("missed", missed, Missed), ("interrupted", interrupted, Interrupted)):
        if value not in get_args(kinds):
            raise BadArguments(f"{what} is one of {', '.join(get_args(kinds))}, not {value!r}; nothing was done")
    limit = _positive(late, "late")
    if limit is None:
        limit = math.inf if missed == "all" else LATE_S
    if missed == "skip":
        limit = min(limit, MISSED_AFTER_S)
    return JobSpec(
        kind="schedule",
        name=_name(name),
        schedule=schedule,
        missed=missed,
        late=limit,
        interrupted=interrupted,
        timeout=_positive(timeout, "timeout"),
    )


def _positive(seconds: float | None, what: str) -> float | None:
    value = arguments.seconds_or_none(seconds, what)
    if value is not None and value <= 0:
        raise BadArguments(f"{what} is a number of seconds above 0, not {seconds!r}; nothing was done")
    return value


def _name(name: str | None) -> str | None:
    if name is not None:
        claims.check_name(name, "a job's name")
    return name


def _marked(mark: JobSpec) -> Callable[[Function], Function]:
    def set_mark(function: Function) -> Function:
        if not callable(function):
            raise BadArguments(f"a job is a function, not {function!r}: write `@synod.cron(...)` above its `def`")
        if hasattr(function, _MARK):
            raise UserError(f"{function.__qualname__} is marked as a job twice: write a function for each")
        setattr(function, _MARK, mark)
        return function

    return set_mark


def jobs_of(sources: Sequence[Callable[..., Any] | ModuleType]) -> list[Job]:
    """Return the jobs among these functions, and in these modules those that are marked there.

    Raises:
        UserError: a function is not marked, a module has none, or two jobs have one name.
    """
    jobs: dict[str, Job] = {}
    for function in _functions(sources):
        job = _job(function)
        other = jobs.setdefault(job.name, job)
        if other.function is not function:
            raise UserError(f"two jobs are called {job.name!r}; nothing was started: give one of them another `name`")
    return list(jobs.values())


def _functions(sources: Sequence[Callable[..., Any] | ModuleType]) -> Iterator[Callable[..., Any]]:
    for source in sources:
        if not isinstance(source, ModuleType):
            if not callable(source) or not hasattr(source, _MARK):
                raise UserError(
                    f"{source!r} is not marked as a job; nothing was started: write @synod.cron, every, once or leader above it"
                )
            yield source
            continue
        found = [value for value in vars(source).values() if is_job(value)]
        if not found:
            raise UserError(
                f"the module {source.__name__} has no function that is marked as a job; nothing was started"
            )
        yield from found


def is_job(value: object) -> bool:
    """Whether this is a function that is marked as a job, or another callable, such as a `functools.partial`.

    Other objects are not asked for attributes: a module may have proxies, which raise outside of a request.
    """
    return (inspect.isroutine(value) and hasattr(value, _MARK)) or isinstance(
        inspect.getattr_static(value, _MARK, None), JobSpec
    )


def _job(function: Callable[..., Any]) -> Job:
    mark: JobSpec = getattr(function, _MARK)
    if mark.name is None and not hasattr(inspect.unwrap(function), "__qualname__"):
        raise UserError(
            f"{function!r} is a job without a name; nothing was started: give it one, as in @synod.cron(..., name='report')"
        )
    name = mark.name or f"{_module_of(function)}.{function.__qualname__.replace('<locals>.', '')}"
    parameters = list(inspect.signature(function).parameters.values())
    needed = [
        parameter
        for parameter in parameters
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    if len(needed) > 1 or any(parameter.kind is parameter.KEYWORD_ONLY for parameter in needed):
        raise UserError(
            f"the job {name} takes more than its run; nothing was started: a job is called with one argument at most"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UserError(f"the job {name} has a `yield`, so that a call does nothing; nothing was started: remove it")
    schedule = None if mark.schedule is None else mark.schedule(name)
    takes_run = bool(needed) or [parameter.name for parameter in parameters[:1]] == ["run"]  # as in `def job(run=None)`
    return Job(name, function, mark, schedule, takes_run, inspect.iscoroutinefunction(function))


def _module_of(function: Callable[..., Any]) -> str:
    """Return the name of a function's module; for the program that was started, the one with which others import it."""
    if function.__module__ != "__main__":
        return function.__module__
    program = sys.modules["__main__"]
    spec = getattr(program, "__spec__", None)
    return Path(getattr(program, "__file__", None) or "__main__").stem if spec is None else str(spec.name)
