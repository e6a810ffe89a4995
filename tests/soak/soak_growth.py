"""Decides whether a figure of the soak test keeps growing.

The first two fifths of the rounds warm up, and each of the other fifths has a floor: the figure's lowest value. A figure grows if
its floor rises by more than its allowance twice. A peak or a single step, such as a table that has doubled, is no growth.
"""

from collections.abc import Sequence

# Each allowance is at least twice the largest repeated rise in the run of docs/internals/evidence.md, or in any beginning of that run.
# The watches vary by at most twice theirs: each of the reader's two connections keeps between 512 and 1,024 abandoned watches.
ALLOWANCES = {
    "memory KiB": 256,
    "descriptors": 2,
    "threads": 0,
    "tasks": 2,
    "znodes": 1,
    "watches": 512,
    "disk KiB": 4096,
}

MEMORY_KIB_ALLOWANCES = {"replica": 1024, "instance": 512, "worker": 640, "reader": 1024, "handler": 640, "caller": 640}
"""The heaps of these processes settle late."""

CONNECTION_ALLOWANCES = {"handler": 5, "caller": 8}
"""For descriptors and tasks. A caller keeps idle connections to its workers for 15 s, so their number depends on the round's length."""


def floors(values: Sequence[int]) -> tuple[int, int, int]:
    """Return the lowest value in each of the last three fifths of the rounds."""
    fifth = len(values) // 5
    judged = values[-3 * fifth :]
    return min(judged[:fifth]), min(judged[fifth : 2 * fifth]), min(judged[2 * fifth :])


def allowance(figure: str, *, process: str) -> int:
    """Return by how much the floor of a figure may rise twice. Numbered processes share one allowance."""
    kind = process.rstrip("0123456789")
    if figure == "memory KiB":
        return MEMORY_KIB_ALLOWANCES.get(kind, ALLOWANCES[figure])
    if figure in ("descriptors", "tasks"):
        return CONNECTION_ALLOWANCES.get(kind, ALLOWANCES[figure])
    return ALLOWANCES[figure]


def grows(values: Sequence[int], figure: str, *, process: str) -> bool:
    """Whether the values of a figure, one for each round, keep growing."""
    first, middle, last = floors(values)
    return min(middle - first, last - middle) > allowance(figure, process=process)
