"""What this process knows of the time on which the cell's voters agree.

Responses to handshakes and pings carry that time. It is kept as an offset from the boot clock, which nobody can set, so a jump
of the wall clock shows immediately. A wall clock within `CLOCKS_APART_MS` of the agreed time is used as it is.

One replica and Apache ZooKeeper tell no time, and their clients use the machine's clock.
"""

import inspect
import logging
import sys
import time
from typing import Final, NamedTuple

from synod.base import MILLISECOND, Micros
from synod.base._internal import CLOCKS_APART_MS
from synod.runtime.platform import boot_time_ns

_log = logging.getLogger("synod.client")

KEPT_MS: Final = 600_000
"""How long the agreed time is used after a replica last told it. That outlasts a failover, but not a rollback of the cell."""


class _Estimate(NamedTuple):
    """The agreed time less the boot clock, and until when on that clock it holds. Threads replace both together."""

    offset_ms: int
    until_ms: int


class AgreedTime:
    """Compares this machine's wall clock with the agreed time. Safe in any thread."""

    def __init__(self) -> None:
        self._estimate = _Estimate(0, 0)
        self._has_warned = False

    def note(self, agreed_ms: int, asked_at: Micros, now: Micros) -> None:
        """Note a time that a replica has read between two moments of the boot clock.

        The estimate moves no further than it must, so a slow response does not look like a wrong clock.
        """
        (offset_ms, until_ms), boot_ms = self._estimate, now // MILLISECOND
        if boot_ms >= until_ms:
            offset_ms = _machine_ms() - boot_ms
        lowest_ms, highest_ms = agreed_ms - boot_ms, agreed_ms - asked_at // MILLISECOND
        self._estimate = _Estimate(min(max(offset_ms, lowest_ms), highest_ms), boot_ms + KEPT_MS)
        error_ms = self.error_ms()
        if error_ms and not self._has_warned:
            _log.warning(
                "this machine's clock is %.0f s %s the cell's, so timers and jobs use the cell's time. Either this clock "
                "or the replicas' clocks are wrong. If the replicas' are, timers can fire early or late. Compare each "
                "with a reliable clock, and turn on time synchronization where it is wrong, for example with "
                "`timedatectl set-ntp true`",
                abs(error_ms) / 1_000,
                "ahead of" if error_ms > 0 else "behind",
            )
        self._has_warned = error_ms != 0

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970: by the agreed time if the machine's clock is wrong, and else by that clock."""
        machine_ms = _machine_ms()
        return machine_ms - self._error_of(machine_ms)

    def time(self) -> float:
        """Like `wall_ms`, in place of `time.time`."""
        seconds = time.time()
        return seconds - self._error_of(int(seconds * 1_000)) / 1_000

    def error_ms(self) -> int:
        """Return how far the machine's clock is ahead of the agreed time; 0 if that clock is in use."""
        return self._error_of(_machine_ms())

    def _error_of(self, machine_ms: int) -> int:
        (offset_ms, until_ms), boot_ms = self._estimate, boot_time_ns() // 1_000_000
        error_ms = machine_ms - (boot_ms + offset_ms)
        if boot_ms >= until_ms or abs(error_ms) <= CLOCKS_APART_MS or _is_set_by_test():
            return 0
        return error_ms


agreed_time: Final = AgreedTime()
"""All clients of a process share it, as they share the machine's clock."""


def _machine_ms() -> int:
    return time.time_ns() // 1_000_000


def _is_set_by_test() -> bool:
    """Whether a mock, freezegun or time-machine sets the time at the moment. Only the last one leaves the functions in place."""
    if not (inspect.isbuiltin(time.time) and inspect.isbuiltin(time.time_ns)):
        return True
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    return hatch is not None and bool(hatch.is_travelling())
