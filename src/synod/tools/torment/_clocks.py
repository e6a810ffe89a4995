"""Gives a process private wall and monotonic clocks.

The kernel cannot set the clock of one process, and the replica's code has no hook for it. But the replica reads the
time only through the module `time`, whose functions are replaced here before the replica is loaded. The file CLOCK
holds three numbers: the offset of the wall clock in nanoseconds, which is read at each call; the start value of the
monotonic clock in nanoseconds; and its rate in millionths. Timers still use the kernel's clock, so both disagree
slightly, as on a machine whose clock is being adjusted.

Each start gets a new monotonic clock, which begins up to three years away from the previous one. It runs up to 3% too fast
or too slow, which is half of what the margin of a client's lease allows.
"""

import mmap
import struct
import time
from pathlib import Path
from typing import Final

LAYOUT: Final = struct.Struct("<qqq")
"""Wall offset, monotonic epoch, monotonic rate."""

MILLION: Final = 1_000_000


def write_clock(path: Path, *, wall_ns: int, epoch_ns: int, rate: int) -> None:
    """Set the clocks. A running process notices only a new offset of the wall clock."""
    data = LAYOUT.pack(wall_ns, epoch_ns, rate)
    if path.exists():
        with path.open("r+b") as file:
            file.write(data)  # in place, because the process has mapped the file
    else:
        path.write_bytes(data)


def take_over(path: Path) -> None:
    """Replace the functions of `time` by these clocks."""
    with path.open("rb") as file:
        clock = mmap.mmap(file.fileno(), LAYOUT.size, access=mmap.ACCESS_READ)
    _, epoch, rate = LAYOUT.unpack_from(clock)
    wall_ns, monotonic_ns = time.time_ns, time.monotonic_ns
    began = monotonic_ns()

    def own_time_ns() -> int:
        (offset,) = struct.unpack_from("<q", clock)
        return wall_ns() + int(offset)

    def own_monotonic_ns() -> int:
        return int(epoch + (monotonic_ns() - began) * rate // MILLION)

    time.time_ns = own_time_ns
    time.time = lambda: own_time_ns() / 1e9
    time.monotonic_ns = own_monotonic_ns
    time.monotonic = lambda: own_monotonic_ns() / 1e9
