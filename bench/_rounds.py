"""Cases that take turns, and ratios within each round, so that drift of the machine cancels."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import NamedTuple, TypeVar

from ._report import two_digits

Result = TypeVar("Result")


class Effort(NamedTuple):
    """The size of a run."""

    turns: int
    turn_s: float
    jvm_warm_s: float = 0.0


def take_turns(cases: Mapping[str, Callable[[], Result]], turns: int) -> dict[str, list[Result]]:
    """Run each case once per round. The order changes, so that background work does not always disturb the same case."""
    results: dict[str, list[Result]] = {title: [] for title in cases}
    for turn in range(turns):
        for title in random.Random(turn).sample(list(cases), len(cases)):
            results[title].append(cases[title]())
    return results


def ratio(values: Sequence[float], bases: Sequence[float]) -> str:
    """Format the median of the ratios within each round, and their range."""
    ratios = [value / base for value, base in zip(values, bases, strict=True)]
    low, middle, high = (two_digits(pick(ratios)) for pick in (min, median, max))
    return middle if low == high else f"{middle} ({low} to {high})"


def is_installed(name: str, missing: str | None) -> bool:
    """Return whether nothing is missing, and print a note otherwise."""
    if missing:
        print(f"{name} is skipped: it needs {missing}", file=sys.stderr)
    return not missing
