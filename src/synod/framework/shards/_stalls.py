"""Detects that an instance's event loop has stood still, so that messages do not blame the cell for the lost lease.

A blocking call in an `async def` handler stops the pings to the cell, and so do a debugger and a suspended machine. To the
client this looks like a cell that does not respond. A timer that fires late tells the two apart.
"""

import asyncio
import sys
import traceback
import weakref
from contextvars import Context
from typing import Final
lazy from types import FrameType

from synod.base import MILLISECOND, SECOND
lazy from synod.client import Cell

TICK_S: Final = 0.25
"""Seconds between two measurements; a stall is reported up to this much too short."""

SESSION_SHARE: Final = 3
"""A stall counts if it lasts for a third of the session timeout. A shorter one does not cost a healthy connection."""

PAUSE_S: Final = 0.5
"""Shortest stall that is taken for a breakpoint during development."""

LATE_S: Final = 0.1
"""Shortest delay that is counted in `Stalls.pauses`."""

DEVELOPMENT_SESSION_MS_MIN: Final = 86_400_000
"""Only the private cell of a `synod run` during development grants sessions of a day."""

_DEBUGGERS: Final = ("bdb", "pdb", "pydevd", "_pydevd_bundle")

_watched: Final[weakref.WeakValueDictionary[int, Stalls]] = weakref.WeakValueDictionary()
"""By the `id` of the client. As a key, the client would stay alive forever, because its listeners refer to the watcher."""


class Stalls:
    """The stalls of the event loop that runs one client. Create it with `Stalls.of`.

    Attributes:
        pauses: how often the event loop has stood still for `LATE_S` or more.
        paused_s: the total length of those pauses.
    """

    def __init__(self, cell: Cell) -> None:
        self.pauses = 0
        self.paused_s = 0.0
        self._cell = cell
        self._measured_at = cell.now()
        self._length = 0
        self._ended_at = 0
        self._resumed_at: int | None = None
        self._tick()

    @classmethod
    def of(cls, cell: Cell) -> Stalls:
        """Watch the running event loop until the client is closed. Each client has one watcher."""
        stalls = _watched.get(id(cell))
        if stalls is None:
            stalls = _watched[id(cell)] = cls(cell)
        return stalls

    def explain(self) -> str:
        """Describe a stall that ended within the last session timeout, and its cure; return "" if there was none."""
        self._measure()  # the timer may not have had its turn since the stall
        timeout_ms = self._cell.session_timeout_ms
        if not self._length or self._cell.now() - self._ended_at > timeout_ms * MILLISECOND:
            return ""
        return (
            f"the process was blocked or paused for {self._length / SECOND:.1f} s, so its event loop could not renew its "
            f"{timeout_ms / 1000:g} s session with the cell (move blocking calls from `async def` code to a `def` handler or "
            "asyncio.to_thread, or raise session_timeout_ms)"
        )

    def has_paused_since(self, start: int) -> bool:
        """Return whether the event loop has stood still after a time of the client's clock."""
        self._measure()
        return self._resumed_at is not None and self._resumed_at > start

    def is_debugged(self, seconds: float) -> bool:
        """Return whether the event loop was paused during the last `seconds`, or a thread is stopped in a debugger now."""
        self._measure()
        if self._resumed_at is not None and self._cell.now() - self._resumed_at < seconds * SECOND:
            return True
        return any(_is_in_debugger(top) for top in sys._current_frames().values())  # noqa: SLF001 -- a documented function

    def _tick(self) -> None:
        self._measure()
        if not self._cell.is_closed:
            asyncio.get_running_loop().call_later(TICK_S, self._tick, context=Context())

    def _measure(self) -> None:
        now = self._cell.now()
        late = now - self._measured_at - round(TICK_S * SECOND)
        self._measured_at = now
        if late >= LATE_S * SECOND:
            self.pauses += 1
            self.paused_s += late / SECOND
        if late >= PAUSE_S * SECOND:
            self._resumed_at = now
        if late >= self._cell.session_timeout_ms * MILLISECOND // SESSION_SHARE:
            self._length, self._ended_at = late, now


def _is_in_debugger(top: FrameType) -> bool:
    """Return whether a debugger's trace function has interrupted this stack."""
    return any(
        frame.f_code.co_name in ("trace_dispatch", "interaction", "do_wait_suspend")
        and frame.f_globals.get("__name__", "").startswith(_DEBUGGERS)
        for frame, _ in traceback.walk_stack(top)
    )


def is_debugged(cell: Cell, seconds: float) -> bool:
    """Return `Stalls.is_debugged` for the client of a development cell. In production, time limits always apply."""
    stalls = _watched.get(id(cell))
    is_development = cell.is_in_process or cell.session_timeout_ms >= DEVELOPMENT_SESSION_MS_MIN
    return is_development and stalls is not None and stalls.is_debugged(seconds)


def why_lease_ended(cell: Cell) -> str:
    """Return the reason for the runs that are cancelled because the lease of this client has ended."""
    stalls = _watched.get(id(cell))
    return (stalls and stalls.explain()) or "its instance lost contact with the cell"
