"""Znodes with a time to live: the cell deletes them when nobody has written them for that time."""

from __future__ import annotations

import struct

import pytest
from tree_world import (
    World,
    create,
    delete,
    exists,
    frame,
    get_data,
    multi,
    op_check,
    op_delete,
    op_set,
    set_data,
    state_of,
)

from synod.core.tree import Tree, encode_raise

SECOND = 1_000


def ttl_body(path: bytes, ttl_ms: int, flags: int = 5) -> bytes:
    return create(0, path, b"v", flags)[12:] + struct.pack(">q", ttl_ms)


def create_ttl(xid: int, path: bytes, ttl_ms: int, flags: int = 5) -> bytes:
    return frame(xid, 21, ttl_body(path, ttl_ms, flags))


@pytest.fixture
def world() -> World:
    world = World(Tree())
    world.command(encode_raise(2))
    return world


@pytest.fixture
def me(world: World) -> int:
    return world.connect(1)


def pass_time(world: World, ms: int) -> None:
    """Let cell time go on, with a batch that has no command."""
    world.cell_time_ms += ms
    world.command()
    world.tree.check()


def there(world: World, me: int, *paths: bytes) -> list[bool]:
    return [world.read(me, exists(1, path)).err == 0 for path in paths]


def test_it_goes_when_its_value_was_not_written_for_its_time(world: World, me: int) -> None:
    """Reads do not keep it; a write does, and so does a child for as long as it is there."""
    for name in (b"/read", b"/written", b"/parent"):
        assert world.one(me, create_ttl(1, name, 10 * SECOND)).stat()["ephemeral_owner"] == 0
    world.one(me, create(2, b"/parent/child"))
    pass_time(world, 9 * SECOND)
    assert world.read(me, get_data(3, b"/read")).field() == b"v"
    world.one(me, set_data(4, b"/written", b"again"))
    pass_time(world, 2 * SECOND)
    assert there(world, me, b"/read", b"/written", b"/parent") == [False, True, True]
    pass_time(world, 9 * SECOND)
    assert there(world, me, b"/written", b"/parent") == [False, True]
    world.one(me, delete(5, b"/parent/child"))
    pass_time(world, SECOND)
    assert there(world, me, b"/parent") == [False]


def test_the_wall_clock_deletes_nothing(world: World, me: int) -> None:
    """Only cell time counts."""
    world.one(me, create_ttl(1, b"/a", SECOND))
    world.wall_ms += 10**9
    pass_time(world, 1)
    assert there(world, me, b"/a") == [True]


def test_a_sequential_one_gets_a_number(world: World, me: int) -> None:
    """Flags 6: the name ends in ten digits."""
    assert world.one(me, create_ttl(1, b"/n-", 1, flags=6)).field() == b"/n-0000000000"


@pytest.mark.parametrize("ttl_ms", [0, -1, -5, 1 << 40, 1 << 62])
def test_a_time_that_is_none_is_refused(world: World, me: int, ttl_ms: int) -> None:
    """ZooKeeper has five bytes for it."""
    assert world.one(me, create_ttl(1, b"/a", ttl_ms)).err == -8
    assert world.one(me, create_ttl(1, b"/a", 5, flags=0)).err == -8, "the flags say that it has no time to live"
    assert world.one(me, create(1, b"/a", flags=5)).err == -8, "and here there is none"


def test_the_longest_time_is_kept(world: World, me: int) -> None:
    """It is part of the record, with the time of the last write: a restored replica deletes at the same slot."""
    world.one(me, create_ttl(1, b"/long", (1 << 40) - 1))
    world.one(me, create_ttl(1, b"/short", 5 * SECOND))
    pass_time(world, 4 * SECOND)
    world.tree.begin_snapshot()
    chunks = []
    while (chunk := world.tree.snapshot_step(1_000)) is not None:
        chunks.append(chunk)
    restored = World(Tree.restore(chunks))
    assert state_of(restored.tree) == state_of(world.tree)
    restored.tree.check()
    assert restored.tree.would_reap(0, world.cell_time_ms + SECOND) is world.tree.would_reap(
        0, world.cell_time_ms + SECOND
    )
    batch = world.batch()
    for one in (world, restored):
        one.cell_time_ms = world.cell_time_ms + 2 * SECOND
    batch = world.batch()
    for one in (world, restored):
        one.apply(batch)
        one.tree.check()
        assert (b"/long" in one.tree.nodes, b"/short" in one.tree.nodes) == (True, False)
    assert state_of(restored.tree) == state_of(world.tree)


def test_a_transaction_makes_them_and_a_failed_one_prolongs_none(world: World, me: int) -> None:
    """A multi that fails leaves the time of the last write as it was."""
    made = world.one(me, multi(1, (21, ttl_body(b"/a", 3 * SECOND)), (21, ttl_body(b"/b", 3 * SECOND))))
    assert [err for _, err, _ in made.results()] == [0, 0]
    pass_time(world, 2 * SECOND)
    failed = world.one(me, multi(2, op_set(b"/a", b"x", 0), op_set(b"/b", None), op_check(b"/none", 0)))
    assert [err for _, err, _ in failed.results()] == [0, 0, -101]
    world.one(me, multi(3, op_set(b"/b", b"x")))
    pass_time(world, 2 * SECOND)
    assert there(world, me, b"/a", b"/b") == [False, True]


def test_a_refused_transaction_leaves_the_time_of_one_that_it_has_written_and_deleted(world: World, me: int) -> None:
    """Else a replica that has loaded a snapshot since would delete it at another slot than the others."""
    world.one(me, create_ttl(1, b"/a", 10 * SECOND))
    pass_time(world, 8 * SECOND)
    failed = world.one(me, multi(2, op_set(b"/a", b"x"), op_delete(b"/a"), op_check(b"/none", 0)))
    assert [err for _, err, _ in failed.results()] == [0, 0, -101]
    world.tree.check()
    pass_time(world, 3 * SECOND)
    assert there(world, me, b"/a") == [False]


def test_a_thousand_go_at_once_and_the_others_a_second_later(world: World, me: int) -> None:
    """The work of a batch is limited, and a steady load of a thousand a second does not pile up."""
    world.write(me, *(create_ttl(n, b"/%d" % n, SECOND) for n in range(1_500)))
    before = len(world.tree.nodes)
    pass_time(world, 2 * SECOND)
    assert len(world.tree.nodes) == before - 1_000
    pass_time(world, SECOND)
    assert len(world.tree.nodes) == before - 1_500


def test_below_the_level_they_are_refused(me: int) -> None:
    """As the release before does it, so that a cell of two versions has one state."""
    world = World(Tree())
    me = world.connect(1)
    assert world.one(me, create_ttl(1, b"/a", 5)).err == -6
    made = world.one(me, multi(1, (21, ttl_body(b"/a", 5))))
    assert [err for _, err, _ in made.results()] == [-6]


@pytest.mark.parametrize("level", [1, 2])
def test_containers_go_within_ten_seconds(level: int) -> None:
    """From level 2 on. Below it they go when a minute is over, as in the release before: one log gives one state."""
    world = World(Tree())
    if level == 2:
        world.command(encode_raise(2))
    me = world.connect(1)
    world.write(me, create(1, b"/box", flags=4, op=19), create(2, b"/box/x"), delete(3, b"/box/x"))
    pass_time(world, 10 * SECOND)
    assert there(world, me, b"/box") == [level == 1]
    pass_time(world, 50 * SECOND)
    assert there(world, me, b"/box") == [False]
