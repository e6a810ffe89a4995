"""Format lists for the output of commands."""

from collections.abc import Iterable


def format_list(items: Iterable[object]) -> str:
    """Join items as in a sentence: `a, b and c`."""
    *first, last = map(str, items)
    return f"{', '.join(first)} and {last}" if first else last
