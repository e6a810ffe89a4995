"""A table of hints that expire."""

from __future__ import annotations

from typing import Final, Generic, TypeVar

T = TypeVar("T")

_ENTRIES_MAX: Final = 4096  # more keys than one process writes while a hint lasts


class Recent(Generic[T]):
    """Keeps each value for some seconds. A full table starts again empty."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._entries: dict[str, tuple[float, T]] = {}

    def put(self, key: str, value: T, now: float) -> None:
        """Add or replace a value."""
        if len(self._entries) >= _ENTRIES_MAX:
            self._entries.clear()
        self._entries[key] = (now + self._seconds, value)

    def get(self, key: str, now: float) -> T | None:
        """Return a value, unless it has expired."""
        entry = self._entries.get(key)
        return entry[1] if entry is not None and now < entry[0] else None

    def discard(self, key: str) -> None:
        """Remove a value, if there is one."""
        self._entries.pop(key, None)
