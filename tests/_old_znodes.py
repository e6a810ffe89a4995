"""Gives the znodes of a simulated cell the versions that they would have after months of writes."""

import random
from collections.abc import Awaitable, Callable

import pytest

from synod.client import Cell
from synod.core.tree import Tree
from synod.framework.state.cell import CellCommits
from synod.sim import Plan, Simulation, Violation, check
from synod.tools.sim import Oracles
from synod.wire import VERSION_ANY, Multi

HIGHEST, LAST = 2**31 - 1, -2
"""The versions before the two wraps: to the negative versions, and to 0."""

WRAPS_BY_SEED = (None, None, None, None, None, HIGHEST, LAST)
"""The wrap of each seed, repeating. The length is odd, because several worlds treat even and odd seeds differently."""

_UNUSED = 1_000_000
"""A version that no client has seen yet."""


def seeds_of(wrap: int, count: int) -> range:
    """Return the first seeds in which `age_by_seed` chooses a wrap."""
    return range(WRAPS_BY_SEED.index(wrap), count * len(WRAPS_BY_SEED), len(WRAPS_BY_SEED))


def set_version(tree: Tree, path: str | bytes, version: int) -> None:
    znode = tree.nodes[path.encode() if isinstance(path, str) else path]
    tree.touch(znode)
    znode.version = version


def only_tree(world: Simulation) -> Tree:
    [machine] = world._world.machines.values()
    return machine.replica.tree


def on_one_replica(main: Callable[[str, Tree], Awaitable[None]]) -> None:
    """Run `main` in virtual time, with the address of a cell and the tree of its only replica."""

    async def process(world: Simulation) -> None:
        await main(world.hosts, only_tree(world))

    check(lambda world: world.process(process, world), seeds=[0], plan=Plan.calm(replicas=1), seconds=1)


def age_by_seed(patch: pytest.MonkeyPatch, seed: int) -> None:
    """In some seeds, the znodes of every state start just before a wrap, and a version that cannot exist fails the run.

    A znode jumps there after its first write, because its creator relies on version 0. To a client, the jump looks like another
    writer that has changed nothing. A znode that has come round jumps once more, because a paused client may still know its first
    versions. All replicas make the same jumps before the same slot.
    """
    wrap = WRAPS_BY_SEED[seed % len(WRAPS_BY_SEED)]
    if wrap is None:
        return
    rng, applies = random.Random(f"{seed}/versions"), Oracles.applies
    jumps: dict[tuple[Oracles, int], dict[bytes, int]] = {}
    aged: set[tuple[bytes, int]] = set()
    mistakes = _note_impossible_versions(patch)

    def choose_jumps(tree: Tree) -> dict[bytes, int]:
        chosen = {}
        for path, znode in tree.nodes.items():
            if (path, znode.czxid) in aged:
                if znode.version in (0, 1):
                    chosen[path] = _UNUSED
            elif znode.version and _may_jump(path):
                aged.add((path, znode.czxid))
                chosen[path] = wrap - rng.choice((0, 1, 1, 2))
        return chosen

    def age_and_apply(oracles: Oracles, machine: int, slot: int, batch: bytes, before: Tree) -> None:
        if mistakes:
            raise Violation(mistakes[0])
        applies(oracles, machine, slot, batch, before)
        if (oracles, slot) not in jumps:
            jumps[oracles, slot] = choose_jumps(before)
        for path, version in jumps[oracles, slot].items():
            set_version(before, path, version)

    patch.setattr(Oracles, "applies", age_and_apply)


def _may_jump(path: bytes) -> bool:
    """Places and edits live for only minutes, and their exact versions tell an outcome."""
    return b"/state/" in path and not path.rpartition(b"/")[2].startswith((b"place-", b"edit-"))


def _note_impossible_versions(patch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets each wrong prediction.

    The checkers of histories would miss most: they accept a failed write, and an unchecked write does harm only beside a rival.
    """
    mistakes: list[str] = []
    submit, write = Cell.submit, CellCommits.write

    def checked_submit(cell, request, *arguments, **options):
        for change in request.changes if isinstance(request, Multi) else [request]:
            if getattr(change, "version", 0) > HIGHEST:
                mistakes.append(f"the version of {change.path} does not fit into 32 bits")
        return submit(cell, request, *arguments, **options)

    def checked_write(backend, plan):
        for key, base in plan.base.items():
            if base.version.number == VERSION_ANY or (base.version.stamp and base.version.stamp[1] == VERSION_ANY):
                mistakes.append(f"a commit accepts any version of {key}")
        return write(backend, plan)

    patch.setattr(Cell, "submit", checked_submit)
    patch.setattr(CellCommits, "write", checked_write)
    return mistakes
