"""The client's clocks. The monotonic clock keeps running while the machine is suspended.

Sessions and leases use the monotonic clock. Schedules use the wall clock, which a test can move for its process with
`advance_wall` without affecting sessions and leases. `_agreed_time` corrects a wall clock that is wrong.
"""

import asyncio
import contextlib
import random
import weakref
from typing import Final, cast

from synod.base import Clock, Micros
from synod.runtime.platform import boot_time_ns

from ._agreed_time import agreed_time


def boot_clock() -> Micros:
    """Return the microseconds since the machine was started, time in suspend included.

    The cell counts the session timeout also while this machine is suspended.
    """
    return boot_time_ns() // 1_000


class SystemClock:
    """The `Clock` of a client."""

    def monotonic(self) -> Micros:
        """Return the microseconds since the machine was started, time in suspend included."""
        return boot_time_ns() // 1_000  # `boot_clock`, without the call: a service reads this for every write

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970, and what a test has added. The cell's time overrules a wrong clock."""
        return agreed_time.wall_ms() + _ahead_ms


class MachineClock(SystemClock):
    """Like `SystemClock`, with this machine's wall clock even if that is wrong."""

    def wall_ms(self) -> int:
        """Undo the correction by the agreed time."""
        return agreed_time.error_ms() + super().wall_ms()


_ahead_ms = 0
_told: Final[weakref.WeakKeyDictionary[asyncio.Event, weakref.ref[asyncio.AbstractEventLoop]]] = (
    weakref.WeakKeyDictionary()
)
"""The loops are weak too: a simulated loop leads back to its events, which would keep each finished simulation in memory."""


def set_when_clock_moves(event: asyncio.Event) -> None:
    """Set this event whenever a test moves the wall clock, for a schedule that sleeps until its next time.

    Call it on the event loop that waits for the event.
    """
    _told[event] = weakref.ref(asyncio.get_running_loop())


def advance_wall(milliseconds: int) -> None:
    """Move the wall clock of this process's clients, for tests. Safe in any thread."""
    global _ahead_ms
    _ahead_ms += milliseconds
    for event, loop_ref in tuple(_told.items()):
        if (loop := loop_ref()) is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(event.set)


def clock_here() -> Clock:
    """Return the clock of a simulated event loop if one is running, else the system's clock."""
    return cast("Clock | None", getattr(loop_here(), "synod_clock", None)) or SystemClock()


def rng_here() -> random.Random:
    """Return the random generator of a simulated event loop if one is running, else the system's.

    The system's generator has no state in the process. A state would be copied by a fork, and then parent and child
    would draw the same names.
    """
    return cast("random.Random | None", getattr(loop_here(), "synod_rng", None)) or random.SystemRandom()


def is_simulated() -> bool:
    """Whether the running event loop is a simulated one."""
    return hasattr(loop_here(), "synod_clock")


def loop_here() -> asyncio.AbstractEventLoop | None:
    """Return the running event loop, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
