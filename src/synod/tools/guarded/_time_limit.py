"""`--time-limit`: stop a command that runs too long, so that a hung run does not block its job on every host."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from synod.tools.common import Report

from ._command import CommandResult
from ._signals import Signals

KILL_AFTER_S: Final = 10.0
"""Seconds that a command has between SIGTERM and SIGKILL."""

TIMED_OUT: Final = 124
"""Exit code for a command that was stopped at its time limit, as with timeout(1)."""


def time_limit_of(seconds: float | None) -> float | None:
    """Return the limit that a user's value stands for: 0 and infinity mean no limit."""
    return seconds if seconds and math.isfinite(seconds) else None


async def run_limited(
    run: Callable[[Signals], Awaitable[CommandResult]],
    signals: Signals,
    limit: float | None,
    *,
    name: str,
    warn: Report,
) -> CommandResult:
    """Run a command, and stop it together with its child processes when the limit is over.

    Args:
        run: runs the command with the given signals, and kills it when cancelled.
        signals: of this process.
        limit: in seconds; None for no limit.
        name: of the job, for the message.
        warn: takes that message.

    Raises:
        TimeoutError: the limit was exceeded. The command has ended.
    """
    if limit is None:
        return await run(signals)
    is_over = False

    def stop() -> None:
        nonlocal is_over
        is_over = True
        warn(f"{name} exceeded its time limit of {limit:g} s; sending SIGTERM, then SIGKILL in {KILL_AFTER_S:g} s")
        own.terminate()

    with signals.for_one_command() as own:
        timer = asyncio.get_running_loop().call_later(limit, stop)
        try:
            async with asyncio.timeout(limit + KILL_AFTER_S):
                ended = await run(own)
        except TimeoutError:
            pass
        else:
            if not is_over:
                return ended
        finally:
            timer.cancel()
    raise TimeoutError(f"the command was stopped at its time limit of {limit:g} s")
