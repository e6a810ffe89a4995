"""Counts contention by key, and notices the keys that are overloaded. Writes that meet no contention never get here.

A popular key whose writes wait briefly or restart now and then is only *contended*. A key is *overloaded* after five
*incidents* within a minute: writes that were refused, or have lost seconds to restarts. That is logged once, and
remembered until it has not happened again for ten minutes, so that an operator who arrives after the rush still finds it.

One pause of the database delays all transactions of a healthy key, too. So delays that come together count as one, and
delays do not count while many other writes get their turn.
"""

import logging
from dataclasses import dataclass
from typing import Final

from synod.base import SECOND, Micros
from synod.client._internal import clock_here
from synod.formats.services import KEY_CHARS_MAX, OVERLOADS_MAX, ContendedKey, Overload, most_contended

_log = logging.getLogger("synod.service")

KEYS_MAX: Final = 1_000
"""The keys of one period. At this number, the less contended half is forgotten."""

PERIOD: Final = 300 * SECOND
"""The counts cover the current period and the one before."""

INCIDENTS: Final = 5
INCIDENT_WINDOW: Final = 60 * SECOND
OVERLOAD_KEPT: Final = 600 * SECOND

DELAYS_APART: Final = 2 * SECOND
PROGRESS_WAITS: Final = 50
"""A key makes progress if so many writes have had their turn between the first and the last of five incidents."""

WARNINGS_MAX: Final = 20
"""The overloaded keys that are remembered. This also limits the log while all keys are slow."""


@dataclass(slots=True)
class _Counts:
    waits: int = 0
    restarts: int = 0
    refusals: int = 0
    incidents: tuple[tuple[Micros, int], ...] = ()  # when, and `waits` at that time


class ContendedKeys:
    """The contention that one process has seen in a service."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._current: dict[str, _Counts] = {}
        self._previous: dict[str, _Counts] = {}
        self._period_end = 0
        self._overloads: dict[str, tuple[Overload, Micros]] = {}

    def note(self, key: str, *, waits: int = 0, restarts: int = 0, refusals: int = 0, is_delayed: bool = False) -> None:
        """Count what has happened to a write. `is_delayed` says that it has lost seconds to restarts."""
        key, now = key[:KEY_CHARS_MAX], self._advance()
        if (counts := self._current.get(key)) is None:
            if len(self._current) >= KEYS_MAX:
                kept = most_contended(_rows(self._current), KEYS_MAX // 2)
                self._current = {row.key: self._current[row.key] for row in kept}
            counts = self._current[key] = _Counts()
        counts.waits += waits
        counts.restarts += restarts
        counts.refusals += refusals
        if refusals or (is_delayed and (not counts.incidents or now - counts.incidents[-1][0] >= DELAYS_APART)):
            counts.incidents = (*counts.incidents[1 - INCIDENTS :], (now, counts.waits))
            then, waits_then = counts.incidents[0]
            is_stuck = refusals or counts.waits - waits_then < PROGRESS_WAITS
            if len(counts.incidents) == INCIDENTS and now - then <= INCIDENT_WINDOW and is_stuck:
                self._note_overload(key, now)

    def _advance(self) -> Micros:
        if (now := clock_here().monotonic()) >= self._period_end:
            self._previous = self._current if now < self._period_end + PERIOD else {}
            self._current, self._period_end = {}, now + PERIOD
        return now

    def _note_overload(self, key: str, now: Micros) -> None:
        self.overloads()  # forgets the old ones
        if key in self._overloads:
            self._overloads[key] = self._overloads[key][0], now
        elif len(self._overloads) < WARNINGS_MAX:
            self._overloads[key] = Overload(key, clock_here().wall_ms()), now
            _log.warning(
                "%s: the record or key %r is overloaded, so its writes keep being refused or restarted. Move slow work out of the "
                "handlers that use it, or spread its data over several records. `synod services` shows the counts. This is "
                "not logged again while it lasts.",
                self._service,
                key,
            )

    def overloads(self) -> tuple[Overload, ...]:
        """Return the keys that have become overloaded last. The result stays the same while an overload lasts."""
        oldest = clock_here().monotonic() - OVERLOAD_KEPT
        self._overloads = {key: entry for key, entry in self._overloads.items() if entry[1] > oldest}
        return tuple(overload for overload, _ in self._overloads.values())[-OVERLOADS_MAX:]

    def worst(self) -> list[ContendedKey]:
        """Return the most contended keys."""
        self._advance()
        return most_contended([*_rows(self._current), *_rows(self._previous)])


def _rows(period: dict[str, _Counts]) -> list[ContendedKey]:
    return [ContendedKey(key, counts.waits, counts.restarts, counts.refusals) for key, counts in period.items()]
