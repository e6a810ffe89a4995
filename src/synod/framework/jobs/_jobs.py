"""`Jobs`: runs an application's jobs in one process, for the lifetime of the application.

`Jobs.__aenter__` starts the jobs and `__aexit__` stops them. `_once`, `_scheduler` and `_leader` each run one kind.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import replace
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from synod._platform import add_signal_handler, remove_signal_handler
from synod.base import JOBS_PATH, LocalProtocolError, UserError
from synod.client import Cell, ForkGuard, arguments, claims, current_environment, open_cell, threads

from ._decorators import Job, jobs_of
from ._environment import check_owners
from ._leader import lead
from ._once import do_once
from ._run import STOP_S, JobExecutor
from ._scheduler import Scheduler
from ._timezone import is_utc

if TYPE_CHECKING:
    from synod.server.embedded import LocalCell

_log = logging.getLogger("synod.jobs._jobs")

COMMON_APP_NAMES: Final = frozenset({"app", "conf", "config", "core", "django", "project", "settings"})
"""Package names that do not tell one project from another, and are therefore poor defaults for an application's name."""


class Jobs:
    """Run an application's decorated jobs.

    Start the same `Jobs` in every process; each scheduled run executes in only one of them.

        jobs = synod.Jobs("shop", warm_up, nightly_report)
        app = FastAPI(lifespan=jobs.lifespan)

    Use it as a `lifespan`, as `async with jobs:`, as `with jobs:` in an application without asyncio, or call `run`. The
    `once` jobs have finished when the block starts. The other jobs run in the background until the block ends.

    A `Jobs` can be created before a fork and started in each child. If it was started before the fork, it belongs to
    the parent.

    Args:
        app: the application's name in the cell; processes with the same name share the jobs.
        jobs: decorated functions, or modules, which stand for all decorated functions in them.
        cell: the cell's addresses, or a client; None uses the cell that `SYNOD_CELL` or the user's `client.toml`
            specifies. "local" is a cell inside this process, for development. A client that was not started is started
            here, and closed at the end.
        grace: seconds that runs may continue when the process stops, after which they are cancelled. `leader` and
            `once` functions are cancelled immediately. The end of the block waits for sync functions.
        environment: such as "staging"; None takes it from `SYNOD_ENV`. The jobs fail to start if their records belong
            to another environment.

    Raises:
        UserError: a function is not decorated, or two jobs have the same name.
    """

    def __init__(
        self,
        app: str,
        *jobs: Callable[..., Any] | ModuleType,
        cell: str | Cell | LocalCell | None = None,
        grace: float = 10.0,
        environment: str | None = None,
    ) -> None:
        claims.check_name(app, "an application's name")
        open_cell(cell)  # rejects an invalid argument early
        self._grace = arguments.seconds(grace, "grace")
        self._jobs = jobs_of(jobs)
        if not self._jobs:
            raise UserError("Jobs needs functions or modules; nothing was started: write Jobs('shop', nightly_report)")
        self._path = f"{JOBS_PATH}/{app}"
        self._hosts = cell
        self._variables = {} if environment is None else {"SYNOD_ENV": arguments.text(environment, "an environment")}
        self._started: _Runtime | None = None
        self._runner: threads.LoopThread | None = None

    def _of(self, kind: str) -> Sequence[Job]:
        return [job for job in self._jobs if job.mark.kind == kind]

    def _warn_of_assumed_zone(self) -> None:
        """Warn if `TZ` suggests that the schedules were meant in local time."""
        zone = os.environ.get("TZ", "")
        if not is_utc(zone) and (names := [job.name for job in self._jobs if job.mark.is_zone_assumed]):
            _log.warning(
                "TZ is %s, but schedules without tz= are in UTC (%s): pass tz= to @synod.cron, with that zone or 'UTC'",
                zone,
                ", ".join(names[:5]) + (", ..." if len(names) > 5 else ""),
            )

    # -- with asyncio ----------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncIterator[None]:  # noqa: ARG002 -- frameworks pass themselves
        """The `lifespan` of a FastAPI or Starlette application; in one of your own, write `async with jobs:`."""
        async with self:
            yield

    async def __aenter__(self) -> Self:
        """Do the work of `once`, or wait until another process has done it; then begin to run the other jobs.

        Raises:
            Unavailable: the cell cannot be reached.
            WrongEnvironment: the records of these jobs belong to another value of `SYNOD_ENV`.
            JobFailed: the work of `once` failed in another process.
            Exception: it failed in this one.
        """
        if self._started is not None and not self._started.guard.is_forked_child:
            raise LocalProtocolError("these jobs run already in this process; nothing was started: use one block")
        started = self._started = _Runtime(self._hosts)
        environment = current_environment({**os.environ, **self._variables})
        self._jobs = [replace(job, environment=environment) for job in self._jobs]
        self._warn_of_assumed_zone()
        try:
            cell = await started.cell.start()
            if cell.is_in_process:
                _log.warning("the jobs use a cell inside this process: other processes run them as well")
            await check_owners(cell, self._path, self._jobs)
            for job in self._of("once"):
                await do_once(cell, self._path, job, started.caller, started.by)
            scheduled = self._of("schedule")
            if scheduled:
                started.scheduler = Scheduler(cell, self._path, scheduled, started.caller, started.by)
                await started.scheduler.prepare()
                started.scheduler.start()
            for job in self._of("leader"):
                started.lead(lead(cell, self._path, job, started.caller, started.by))
        except BaseException:
            self._started = None
            await started.close(0.0)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Claim nothing more, let other processes take over, and wait for the runs that are under way."""
        started, self._started = self._started, None
        if started is not None and not started.guard.is_forked_child:
            await started.close(self._grace)

    # -- without asyncio -------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        """As `async with`, with an event loop in a thread of its own."""
        self._runner = threads.enter_block("synod-jobs", self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        runner, self._runner = self._runner, None
        if runner is not None and self._started is not None and not self._started.guard.is_forked_child:
            threads.leave_block(runner, self, STOP_S)

    def run(self) -> None:
        """Run the jobs until SIGTERM or SIGINT (Ctrl-C), for a process that does nothing else."""
        asyncio.run(self._run())

    async def _run(self) -> None:
        stopped = asyncio.Event()
        loop = asyncio.get_running_loop()
        handled: list[signal.Signals] = []
        for number in (signal.SIGTERM, signal.SIGINT):
            with contextlib.suppress(NotImplementedError, RuntimeError, ValueError):  # not in the main thread
                add_signal_handler(loop, number, stopped.set)
                handled.append(number)

        def unhandle() -> None:
            """Let a signal end the process, also if a job's thread never ends."""
            while handled:
                remove_signal_handler(loop, handled.pop())

        stopping = asyncio.ensure_future(stopped.wait())
        stopping.add_done_callback(lambda _: loop.call_later(self._grace + 2 * STOP_S, unhandle))
        entering = asyncio.ensure_future(self.__aenter__())
        try:
            await asyncio.wait({stopping, entering}, return_when=asyncio.FIRST_COMPLETED)
            if not entering.done():
                entering.cancel()
                await asyncio.wait({entering})
            if not entering.cancelled():
                entering.result()
                await stopping
        finally:
            stopping.cancel()
            await self.__aexit__(None, None, None)
            unhandle()


class _Runtime:
    """The client and the tasks of one `Jobs` block.

    Attributes:
        guard: detects a forked child, where none of this runs.
        by: identifies this process to other processes.
    """

    def __init__(self, cell: str | Cell | LocalCell | None) -> None:
        self.guard = ForkGuard()
        self.by = claims.process_name()
        self.caller = JobExecutor()
        self.scheduler: Scheduler | None = None
        self.cell = open_cell(cell)
        self._leaders: set[asyncio.Task[None]] = set()

    def lead(self, work: Coroutine[Any, Any, None]) -> None:
        """Run the loop of a `leader` job in the background."""
        task = asyncio.get_running_loop().create_task(work)
        self._leaders.add(task)
        task.add_done_callback(_report)

    async def close(self, grace: float) -> None:
        """Stop everything: leaders immediately, runs after `grace` seconds. Return when their threads have ended."""
        for task in self._leaders:
            task.cancel()
        try:
            if self.scheduler is not None:
                await self.scheduler.stop(grace)
            await self.caller.wait_ended(self._leaders)
        finally:
            self.caller.close()
            await self.cell.close()


def _report(task: asyncio.Task[None]) -> None:
    """Log the error of a task that should never fail."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.critical("a leader's job has failed, which is a bug of synod: restart this process", exc_info=error)
