"""Kill instances that start too slowly or whose event loop is blocked, after logging where they are stuck."""

import asyncio
import math
from typing import Final

from synod.processes import remember_terminal
from synod.runtime import platform

from ._heartbeat import BEAT_S, DUMP_STACKS
from ._instance_process import InstanceProcess
from ._logging import log

WARN_S: Final = 10.0
"""Time after which a blocked event loop is reported. That is more than a session lasts by default."""

DUMP_S: Final = 1.0
"""Time that an instance gets to print its stacks before it is killed."""


class Watchdog:
    """Watches the heartbeats of instances.

    Args:
        start_s: maximum time for the start of an instance, including the application's lifespan, but not its `once` jobs.
        hang_s: maximum time for which an event loop may be blocked; 0 for no limit.
    """

    def __init__(self, *, start_s: float, hang_s: float) -> None:
        self._start_s = start_s
        self._hang_s = hang_s or math.inf
        self._restore_terminal = remember_terminal()

    async def watch(self, process: InstanceProcess) -> None:
        """Watch an instance until it exits or is killed."""
        try:
            await self._watch(process)
        finally:
            if process.pulse.is_paused:
                self._restore_terminal()  # a debugger's prompt has switched echo and line editing off

    async def _watch(self, process: InstanceProcess) -> None:
        pulse, starting_s, is_reported = process.pulse, 0.0, False
        while process.is_alive:
            pulse.take()
            process.oom_watch.note_alive(process.pid)
            if pulse.is_paused and process.is_stopping:
                log.warning("instance %d is paused in a debugger and cannot exit, so it is killed", process.pid)
                process.signal(platform.SIGKILL)
                return
            if not process.is_ready and starting_s >= self._start_s + process.extra_start_s:
                log.error(
                    "instance %d was not ready after %g s, and is killed; its stack follows. If it runs a migration, "
                    "check whether that was left half done, and use `migrate_once` or a `once` job. If it loads a model, "
                    "allow more time with --start",
                    process.pid,
                    self._start_s,
                )
                process.failure = f"an instance was not ready after {self._start_s:g} s (--start)"
                process.is_stopping = True
                await _kill_with_stacks(process)
                return
            if process.is_ready and pulse.silent_s >= self._hang_s:
                log.error(
                    "instance %d is hung: its event loop has been blocked for %g s (--hang-timeout), so it is killed; "
                    "its stack follows",
                    process.pid,
                    self._hang_s,
                )
                await _kill_with_stacks(process)
                return
            is_blocked = process.is_ready and pulse.silent_s >= WARN_S
            if is_blocked and not is_reported:
                log.warning(
                    "instance %d serves no requests: its event loop has been blocked for %g s; its stack follows. Move "
                    "blocking code to a `def` handler or asyncio.to_thread",
                    process.pid,
                    WARN_S,
                )
                process.signal(DUMP_STACKS)
            elif is_reported and not is_blocked:
                log.info("instance %d is responding again", process.pid)
            is_reported = is_blocked
            if not pulse.is_debugged and not process.is_start_paused:
                starting_s += BEAT_S
            await asyncio.sleep(BEAT_S)


async def _kill_with_stacks(process: InstanceProcess) -> None:
    if process.pulse.has_beaten:  # otherwise it has no handler for the signal
        process.signal(DUMP_STACKS)
        await asyncio.sleep(DUMP_S)
    process.signal(platform.SIGKILL)
