"""`synod lock`: acquire a lock, run a command while the lock is held, and release it.

`_command` runs the command, and stops it before another client could acquire the lock. Start with `run_locked`.
"""

import asyncio
import contextlib
import os
from typing import Any

from synod.base import OutcomeUnknown, SynodError
from synod.client import connect
from synod.client._internal import closing_at_revocation
from synod.client.recipes import Lock
from synod.tools.common import USER, Report, exit_code

from ._command import CommandResult, run_command
from ._signals import Signals
from ._waits import CONNECT_S, REACH_S, RELEASE_AFTER_LOSS_S, RELEASE_S, ExplainDelay, wait_silently


async def run_locked(
    hosts: str,
    path: str,
    command: list[str],
    *,
    timeout: float | None,  # noqa: ASYNC109 -- a user's option
    blocking: bool,
    failure_code: int,
    session_timeout_ms: int,
    warn: Report,
    explain_delay: ExplainDelay = wait_silently,
    at_least: float = 0.0,
) -> int:
    """Acquire the lock, run the command, and return the exit code of `synod lock`."""
    signals = Signals(warn)
    if timeout == 0:
        timeout, blocking = None, False
    wait_s = CONNECT_S if timeout is None else max(timeout, REACH_S)
    cell = closing_at_revocation(connect(hosts, timeout=wait_s, session_timeout_ms=session_timeout_ms))
    lock = cell.lock(path, identifier=f"{os.uname().nodename}:{os.getpid()} {command[0]}")

    async def acquire() -> bool:
        now = asyncio.get_running_loop().time
        until = None if timeout is None else now() + timeout
        async with asyncio.timeout(None if timeout is None else wait_s):
            async with explain_delay(hosts, timeout or wait_s):
                await cell.start()
            left = None if until is None else max(0.0, until - now())
            return await lock.acquire(timeout=left, blocking=blocking)

    ended = CommandResult(failure_code)
    acquiring = asyncio.create_task(acquire())
    try:
        first: set[asyncio.Future[Any]] = {acquiring, signals.received}
        await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
        if signals.received.done():
            return 128 + signals.received.result()
        try:
            got = acquiring.result()
        except TimeoutError:
            got = False
        except SynodError as failure:
            if exit_code(failure) == USER:
                raise
            warn(f"the lock {path} was not acquired: {failure}")
            return failure_code
        if not got:
            is_taken = not blocking and acquiring.exception() is None and cell.state == "connected"
            why = "is held by another client" if is_taken else f"was not acquired{' in time' * blocking}"
            warn(f"the lock {path} {why}. The command was not run.")
            return failure_code
        until = asyncio.get_running_loop().time() + at_least
        ended = await run_command(cell, lock, command, signals, name=path, warn=warn)
        if ended.has_run and not ended.is_lost:
            await _stay(lock, signals, until, warn)
        return failure_code if ended.is_lost else ended.code
    finally:
        acquiring.cancel()
        await asyncio.wait({acquiring})
        wait_s = RELEASE_AFTER_LOSS_S if ended.is_lost else RELEASE_S
        if lock.held:
            try:
                async with asyncio.timeout(wait_s):
                    await lock.release()
            except OutcomeUnknown, TimeoutError:
                if not ended.is_lost:
                    warn(
                        f"the cell did not confirm the release of {path}. The lock will be released when the "
                        "session expires."
                    )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await cell.close()


async def _stay(lock: Lock, signals: Signals, until: float, warn: Report) -> None:
    """Hold the lock until this time of the event loop's clock, unless it is lost or a signal arrives."""
    left = until - asyncio.get_running_loop().time()
    if left <= 0:
        return
    losing = asyncio.create_task(lock.lost.wait())
    first: set[asyncio.Future[Any]] = {losing, signals.received}
    early, _ = await asyncio.wait(first, timeout=left, return_when=asyncio.FIRST_COMPLETED)
    losing.cancel()
    if early:
        why = "the lock was lost" if lock.lost.is_set() else "a signal was received"
        warn(
            f"the command finished, but the lock {lock.path} was released before the --at-least time had passed: {why}"
        )
