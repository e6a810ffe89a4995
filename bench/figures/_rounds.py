"""What each part takes and returns, and how its cases take turns so that drift of the machine cancels."""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple


class Effort(NamedTuple):
    """The size of a part. `size` is the number of keys or timers, for the parts that create them."""

    turns: int
    turn_s: float = 0.0
    jvm_warm_s: float = 0.0
    size: int = 0
    connections_max: int = 64


class Result(NamedTuple):
    """The figures of each turn by case, the versions of the peers, and the number of writes that failed under load."""

    turns: Mapping[str, Sequence[Mapping[str, float]]]
    versions: Mapping[str, str] = {}
    failed_writes: int = 0


def take_turns[Turn](cases: Mapping[str, Callable[[], Turn]], turns: int) -> dict[str, list[Turn]]:
    """Run each case once per round. The order changes, so that background work does not always disturb the same case."""
    results: dict[str, list[Turn]] = {title: [] for title in cases}
    for turn in range(turns):
        for title in random.Random(turn).sample(list(cases), len(cases)):
            results[title].append(cases[title]())
    return results


def require(*missing: str | None) -> None:
    """Fail if anything is missing: a published table leaves out no peer."""
    if any(missing):
        raise SystemExit(f"this part needs {'; '.join(filter(None, missing))}")
