"""A cell that begins with a backup keeps its contents, ends its sessions, and repeats none of its zxids."""

from dataclasses import replace

import pytest

from synod.base import SECOND
from synod.core.tree import TTL
from synod.core.tree._acl import OPEN_ACL
from synod.sim import Plan, Violation
from synod.tools.sim import World, _restored, run_seed
from synod.tools.sim._restored import KEPT

RESTORED = replace(Plan.calm(), restores=True)


@pytest.mark.parametrize("versions", [False, True])
def test_a_restored_cell_keeps_its_promises_under_faults(versions: bool) -> None:
    """The first state is a snapshot like any other: replicas restart from it, and are upgraded on it."""
    outcome = run_seed(1, replace(RESTORED, clients=2, crashes=True, snapshots=True, versions=versions))
    assert outcome.violation is None
    assert outcome.faults["cell restored"] == 1
    assert outcome.operations > 0


def test_an_ephemeral_of_the_backup_stays_for_its_timeout() -> None:
    """Its holder may still rely on a lease of the earlier cell."""
    world = World(1, replace(RESTORED, clients=0))
    world.begin()
    tree = world.machines[1].replica.tree
    world.run(world.now + 4 * SECOND)
    assert f"{KEPT}/holder".encode() in tree.nodes
    world.run(world.now + 3 * SECOND)
    assert f"{KEPT}/holder".encode() not in tree.nodes


def test_the_judge_misses_contents_of_the_backup() -> None:
    """All replicas agree, so no other judge would speak."""
    world = World(1, replace(RESTORED, clients=0))
    world.begin()
    world.machines[1].replica.tree.nodes[KEPT.encode()].data = b""
    with pytest.raises(Violation, match="was in the backup"):
        world.check_histories()


HOUR_MS = 3_600_000
WALL_MS = 1_700_000_000_000
"""The wall clock of a simulation at its start."""


def with_lifetimes(monkeypatch: pytest.MonkeyPatch, *, is_converted: bool = False) -> World:
    """Restore a backup of an hour ago, with three znodes that were written just before it."""
    state_of = _restored._state_of

    def an_hour_old(earlier: World, level: int):
        tree = state_of(earlier, level)
        tree.cell_time_ms = 0 if is_converted else 1_000
        for path, ttl_ms in ((b"/over", HOUR_MS - 1_000), (b"/soon", HOUR_MS + 20_000), (b"/late", 2 * HOUR_MS)):
            tree.attach(tree.new_znode(path, b"", OPEN_ACL, 1, WALL_MS - HOUR_MS, TTL + ttl_ms), tree.nodes[b"/"])
        return tree

    monkeypatch.setattr(_restored, "_state_of", an_hour_old)
    world = World(1, replace(RESTORED, clients=0))
    monkeypatch.setattr(world.oracles, "time_passed", lambda *_: None)  # it would count from the new cell's start
    world.begin()
    return world


def remaining(world: World) -> set[str]:
    """The znodes that all replicas still have. They must agree."""
    paths = ("/over", "/soon", "/late", f"{KEPT}/holder")
    [found] = {frozenset(p for p in paths if p.encode() in m.replica.tree.nodes) for m in world.machines.values()}
    return set(found)


def test_the_time_since_the_backup_counts_toward_lifetimes_but_not_sessions(monkeypatch) -> None:
    """An expired reset token must not come back, and a lock holder may still rely on its lease."""
    world = with_lifetimes(monkeypatch)
    world.run(4 * SECOND)
    assert remaining(world) == {"/soon", "/late", f"{KEPT}/holder"}
    world.run(18 * SECOND)
    assert remaining(world) == {"/soon", "/late"}
    world.run(23 * SECOND)
    assert remaining(world) == {"/late"}
    world.heal()
    world.demand_progress()


def test_lifetimes_pause_while_the_whole_cell_is_down(monkeypatch) -> None:
    """Only the first leader of a restored cell consults the wall clock, although every replica restarts from the backup."""
    world = with_lifetimes(monkeypatch)
    world.run(4 * SECOND)
    for machine in world.machines.values():
        machine.kill(power_cut=False)
    world.drop_events("restart")
    world.run(64 * SECOND)
    for machine in world.machines.values():
        machine.start()
    world.run(74 * SECOND)
    assert "/soon" in remaining(world)
    world.run(90 * SECOND)
    assert remaining(world) == {"/late"}


def test_the_lifetimes_of_a_state_from_zookeeper_start_again(monkeypatch) -> None:
    world = with_lifetimes(monkeypatch, is_converted=True)
    world.run(23 * SECOND)
    assert remaining(world) == {"/over", "/soon", "/late"}
