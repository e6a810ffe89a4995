"""A table of hints that expire."""

from typing import Final

_ENTRIES_MAX: Final = 4096  # more keys than one process writes while a hint lasts


class Recent[T]:
    """Keeps each value for some seconds. A table starts again empty if it is full, or if all its values have expired."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._entries: dict[str, tuple[float, T]] = {}
        self._last_expiry = 0.0

    def put(self, key: str, value: T, now: float) -> None:
        """Add or replace a value."""
        if now >= self._last_expiry or len(self._entries) >= _ENTRIES_MAX:
            self._entries.clear()
        self._last_expiry = now + self._seconds
        self._entries[key] = (self._last_expiry, value)

    def get(self, key: str, now: float) -> T | None:
        """Return a value, unless it has expired."""
        entry = self._entries.get(key)
        return entry[1] if entry is not None and now < entry[0] else None

    def discard(self, key: str) -> None:
        """Remove a value, if there is one."""
        self._entries.pop(key, None)
