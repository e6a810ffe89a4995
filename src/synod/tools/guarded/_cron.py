"""`synod cron`: run commands on schedules. Each scheduled run executes on only one of the hosts that share the schedule.

`synod.Jobs` decides which host runs what and when; the job functions here only start commands. A reload works like a rolling
upgrade inside one process: a new `Jobs` starts, and the old one stops claiming runs and waits for its commands. Start with
`run_cron`, then read `_Schedules`.
"""

import asyncio
import contextlib
import logging
import math
import os
import signal
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

from synod.base import SynodError
from synod.client import Cell, connect
from synod.client._internal import current_environment, is_local
from synod.framework.jobs import JobRun, Jobs, cron
from synod.tools.common import DONE, INTERRUPTED, Message, Report

from ._command import ExitCode, outcome_of, run_command
from ._entry import Entry
from ._job_log import report_job_log
from ._job_names import znode_of
from ._signals import Signals
from ._time_limit import KILL_AFTER_S, run_limited
from ._waits import RELEASE_S, ExplainDelay, wait_silently

GRACE_S: Final = math.inf
"""Seconds that commands have to end after SIGTERM, which they get as well. As with `synod lock`, that is up to them, and to the
supervisor of this process: if it is killed, they are."""


async def run_cron(
    hosts: str,
    entries: Sequence[Entry],
    *,
    reread: Callable[[], Sequence[Entry]],
    app: str,
    timeout: float,  # noqa: ASYNC109 -- a user's option
    session_timeout_ms: int,
    warn: Report,
    explain_delay: ExplainDelay = wait_silently,
) -> int:
    """Run the commands until a signal ends this process, and return the exit code of `synod cron`.

    After SIGHUP, the entries that `reread` returns replace the current ones. If it raises, nothing changes.

    Raises:
        Unavailable: the cell cannot be reached; nothing has run.
    """
    signals, hangup = Signals(warn), asyncio.Event()
    for number in (signal.SIGHUP, signal.SIGUSR2):  # supercronic reloads on SIGUSR2
        asyncio.get_running_loop().add_signal_handler(number, hangup.set)  # neither an end, nor for the commands
    cell = connect(hosts, timeout=timeout, session_timeout_ms=session_timeout_ms)
    schedules = _Schedules(cell, app, signals, warn)
    jobs = schedules.jobs_of(entries)

    async def serve() -> None:
        async with contextlib.nullcontext() if is_local(hosts) else explain_delay(hosts, timeout):
            await cell.start()
        await schedules.replace(jobs)
        while True:
            await hangup.wait()
            hangup.clear()
            try:
                new = reread()
                await schedules.replace(schedules.jobs_of(new))
            except SynodError as error:
                warn(f"the reload failed, and the old schedule stays in effect: {error}")
            else:
                warn(
                    Message(
                        f"reloaded the crontab, which has {len(new)} job{'' if len(new) == 1 else 's'}", logging.INFO
                    )
                )

    serving = asyncio.create_task(serve())
    with report_job_log(warn):
        try:
            first: set[asyncio.Future[Any]] = {serving, signals.received}
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            if not signals.received.done():
                serving.result()
            return INTERRUPTED if signals.was_interrupted else DONE
        finally:
            serving.cancel()
            await schedules.stop()
            await asyncio.wait({serving})
            await schedules.stop()  # those that a cancelled reload had already started
            with contextlib.suppress(SynodError, TimeoutError):
                async with asyncio.timeout(RELEASE_S):
                    await cell.close()


class _Schedules:
    """The jobs of the current crontab, and those of earlier ones whose commands are still running."""

    def __init__(self, cell: Cell, app: str, signals: Signals, warn: Report) -> None:
        self._cell = cell
        self._app = app
        self._signals = signals
        self._warn = warn
        self._current: list[Jobs] = []
        self._stopping: set[asyncio.Task[None]] = set()

    def jobs_of(self, entries: Sequence[Entry]) -> list[Jobs]:
        """Return the jobs of each environment, since a crontab may set `SYNOD_ENV` for its commands."""
        functions: dict[str, list[Callable[..., Any]]] = {}
        for entry in entries:
            environment = current_environment({**os.environ, **entry.environment})
            functions.setdefault(environment, []).append(_job(self._cell, entry, self._signals, self._warn))
        return [
            Jobs(self._app, *some, cell=self._cell, grace=GRACE_S, environment=environment)
            for environment, some in functions.items()
        ]

    async def replace(self, new: Sequence[Jobs]) -> None:
        """Start these jobs, then retire the current ones. After an error, the current ones continue."""
        started: list[Jobs] = []
        try:
            for jobs in new:
                await self._cell.wait_connected()
                started.append(await jobs.__aenter__())
        except BaseException:
            self._retire(started)
            raise
        self._retire(self._current)
        self._current = started

    def _retire(self, old: Sequence[Jobs]) -> None:
        for jobs in old:
            task = asyncio.create_task(jobs.__aexit__(None, None, None))
            self._stopping.add(task)
            task.add_done_callback(self._stopping.discard)

    async def stop(self) -> None:
        """Claim no more ticks, and wait for all running commands."""
        self._retire(self._current)
        self._current = []
        while self._stopping:
            await asyncio.wait(self._stopping)


def _job(cell: Cell, entry: Entry, signals: Signals, warn: Report) -> Callable[[JobRun], Coroutine[Any, Any, None]]:
    """Return the function that runs a command, with the mark of its schedule."""

    async def run(run: JobRun) -> None:
        assert run.due is not None
        environment = {**entry.environment, "SYNOD_DUE": run.due.isoformat()}
        command = partial(
            run_command, cell, run, entry.words, name=entry.name, warn=warn, environment=environment, has_terminal=False
        )
        ended = await run_limited(command, signals, entry.time_limit, name=entry.name, warn=warn)
        outcome, _ = outcome_of(ended, signals)
        if outcome == "interrupted":
            raise asyncio.CancelledError
        if outcome == "failed":
            raise ExitCode(ended.code)

    # `run_limited` stops the command first. This timeout tells the scheduler that a run of that length is expected.
    timeout = None if entry.time_limit is None else entry.time_limit + 2 * KILL_AFTER_S
    return cron(entry.schedule, tz=entry.tz, name=znode_of(entry.name), timeout=timeout)(run)
