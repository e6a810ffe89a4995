"""Format durations for messages and tables."""

from typing import Final

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))


def format_duration(seconds: float, *, units: int = 1) -> str:
    """Return a duration in its largest units, rounded down: `2 h`, or with two units `2 h 5 min`."""
    left = max(0, int(seconds))
    parts: list[str] = []
    for unit, size in _UNITS:
        if left >= size:
            parts.append(f"{left // size} {unit}")
            left %= size
    return " ".join(parts[:units]) or "0 s"


def format_option_duration(seconds: float, *, rounded: bool = False) -> str:
    """Return a duration in the syntax of options such as `--within`: `90m`, or rounded `2h` for 100 minutes."""
    fitting = ((unit, size) for unit, size in _UNITS if (seconds > 1.5 * size if rounded else seconds % size == 0))
    unit, size = next(fitting, _UNITS[-1])
    return f"{seconds / size:{'.0f' if rounded else 'g'}}{unit[0]}"
