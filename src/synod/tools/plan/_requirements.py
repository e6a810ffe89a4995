"""The planner's input, and its validation."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Final

from synod.base import UserError
from synod.wire import VALUE_BYTES_MAX

from ._measured import OWN_MS

SITES_MAX: Final = 9
"""Maximum number of sites. All ways to place the voters are compared, and with more there would be too many."""

SURVIVE_MAX: Final = 3
"""Maximum number of failures to survive. More voters than seven make every write slower, and hardly fail less."""

SESSIONS_MAX: Final = 131_072
"""Maximum number of sessions in a cell, as in `tree/_limits`."""


@dataclass(frozen=True, slots=True)
class ContendedLock:
    """A lock for which many clients compete.

    Args:
        hold_s: how long each client holds the lock.
        per_s: the number of acquisitions per second.
    """

    hold_s: float
    per_s: float

    def __post_init__(self) -> None:
        for value in (self.hold_s, self.per_s):
            if not (value >= 0 and math.isfinite(value)):
                raise UserError(f"a lock's hold time and request rate must be non-negative numbers, got {value}")


@dataclass(frozen=True, slots=True)
class Requirements:
    """The workload of a cell, its locations, and the failures that it must survive.

    Args:
        sites: the server rooms, zones or regions that have clients. Each can host replicas.
        round_trips_ms: the round-trip time between two sites, by the pair of their names in either order.
        readers: additional sites whose clients mostly read.
        survive: the number of simultaneous machine failures to tolerate.
        fails_every_s: the mean time between failures of one machine.
        repaired_in_s: the mean time to repair or replace a machine.
        znodes: the number of znodes.
        value_bytes: the size of a value.
        sessions: the number of connected clients.
        writes_per_s: across the whole cell.
        reads_per_s: across the whole cell.
        open_requests: the number of concurrent writes.
        lock: the most contended lock, if there is one.
        own_ms: the latency of a write without network delay; measured, or a typical value.
    """

    sites: tuple[str, ...] = ("here",)
    round_trips_ms: Mapping[tuple[str, str], float] = field(default_factory=dict)
    readers: tuple[str, ...] = ()
    survive: int = 1
    fails_every_s: float = 90 * 86_400.0
    repaired_in_s: float = 3_600.0
    znodes: int = 10_000
    value_bytes: int = 100
    sessions: int = 100
    writes_per_s: float = 0.0
    reads_per_s: float = 0.0
    open_requests: int = 64
    lock: ContendedLock | None = None
    own_ms: float = OWN_MS

    def __post_init__(self) -> None:
        object.__setattr__(self, "round_trips_ms", _both_ways(dict(self.round_trips_ms)))
        names = (*self.sites, *self.readers)
        if not self.sites:
            raise UserError("a cell needs at least one site")
        if len(names) > SITES_MAX:
            raise UserError(
                f"a plan supports at most {SITES_MAX} sites, got {len(names)}. Combine sites that are close together."
            )
        if len(set(names)) != len(names):
            raise UserError("site names must be unique, but a name was given twice")
        if not 0 <= self.survive <= SURVIVE_MAX:
            raise UserError(f"the number of failures to survive must be 0 to {SURVIVE_MAX}, got {self.survive}")
        for one in fields(self):
            value = getattr(self, one.name)
            if isinstance(value, int | float) and not (value >= 0 and math.isfinite(value)):
                raise UserError(f"{one.name} must be a non-negative number, got {value}")
        if not self.fails_every_s or not self.repaired_in_s:
            raise UserError("the time between failures and the repair time must both be greater than 0")
        if self.value_bytes > VALUE_BYTES_MAX:
            raise UserError(
                f"a value can have at most {VALUE_BYTES_MAX:,} bytes. Keep larger data in a database, and store a "
                "reference to it in the cell."
            )
        if self.sessions > SESSIONS_MAX:
            raise UserError(
                f"a cell can have at most {SESSIONS_MAX:,} sessions. Split the clients across several cells."
            )
        self._check_distances(names)

    def _check_distances(self, names: tuple[str, ...]) -> None:
        known = set(names)
        for a, b in self.round_trips_ms:
            for name in (a, b):
                if name not in known:
                    raise UserError(
                        f"a round-trip time refers to the unknown site {name!r}. The sites are: {', '.join(names)}"
                    )
        missing = [f"{a}-{b}" for a in names for b in names if a < b and (a, b) not in self.round_trips_ms]
        if missing:
            raise UserError(f"the round-trip time between these sites is missing: {', '.join(missing)}")

    def distance_ms(self, a: str, b: str) -> float:
        """Return the round trip between two sites."""
        return 0.0 if a == b else self.round_trips_ms[a, b]


def _both_ways(given: dict[tuple[str, str], float]) -> dict[tuple[str, str], float]:
    out: dict[tuple[str, str], float] = {}
    for (a, b), trip in given.items():
        if a == b:
            raise UserError(f"a round-trip time needs two different sites, got {a!r} twice")
        if not (trip >= 0 and math.isfinite(trip)):
            raise UserError(f"a round-trip time must be a non-negative number of milliseconds, got {trip}")
        if out.get((a, b), trip) != trip:
            raise UserError(f"conflicting round-trip times between {a} and {b}: {out[a, b]:g} and {trip:g} ms")
        out[a, b] = out[b, a] = trip
    return out
