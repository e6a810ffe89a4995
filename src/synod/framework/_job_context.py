"""What jobs and services know of each other. Neither package imports the other, so both use these context variables."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Final

from synod.runtime.contexts import uninherited

type StopJobs = Callable[[], Awaitable[None]]

LIFESPAN_JOBS: Final[ContextVar[tuple[list[StopJobs], ...]]] = uninherited(
    ContextVar("synod.lifespan_jobs", default=())
)
"""A list for each service in whose lifespan this code runs. `Jobs` adds itself, to be stopped before the service leaves."""

IS_JOBS_PROCESS: Final = uninherited(ContextVar("synod.is_jobs_process", default=False))
"""Set by `Jobs.run`, whose process never becomes an instance of a service."""

_current: Final[ContextVar[JobContext | None]] = uninherited(ContextVar("synod.job", default=None))


class JobContext:
    """One run of a job.

    Attributes:
        is_once: whether the start of the application waits for this run.
        loop: outlives the run, unlike an event loop that a `def` job creates.
        cleanup: closes what services have opened for the run.
    """

    def __init__(self, *, is_once: bool) -> None:
        self.is_once = is_once
        self.is_over = False
        self.loop = asyncio.get_running_loop()
        self.cleanup = contextlib.AsyncExitStack()


@contextlib.asynccontextmanager
async def job_context(*, is_once: bool) -> AsyncIterator[None]:
    """Mark the block as a run of a job."""
    job = JobContext(is_once=is_once)
    before = _current.set(job)
    try:
        yield
    finally:
        job.is_over = True
        with contextlib.suppress(ValueError):  # the garbage collector closes a coroutine in any context
            _current.reset(before)
        await job.cleanup.aclose()


def current_job() -> JobContext | None:
    """Return the run that this code belongs to, unless it has ended."""
    job = _current.get()
    return None if job is None or job.is_over else job


class StartTimer:
    """Keeps `once` jobs and `migrate_once` from counting toward `synod run --start`, which would kill a migration halfway.

    Attributes:
        tell: sends an event to the supervisor. Only an instance of `synod run` sets it.
    """

    def __init__(self) -> None:
        self.tell: Callable[..., object] | None = None

    @contextlib.contextmanager
    def paused(self, limit_s: float | None) -> Iterator[None]:
        """Stop the timer during the block, for at most `limit_s`."""
        if (tell := self.tell) is None:
            yield
            return
        pause = secrets.token_hex(8)
        tell("pause start", id=pause, seconds=limit_s)
        try:
            yield
        finally:
            tell("resume start", id=pause)


start_timer: Final = StartTimer()
