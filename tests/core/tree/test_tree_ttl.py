"""Znodes with a time to live: the cell deletes them when nobody has written them for that time."""

import heapq
import random
import struct
from types import SimpleNamespace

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

from synod.base import is_compiled
from synod.core.tree import Tree, _reaper, encode_raise, is_overdue, ttl_of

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


@pytest.mark.parametrize("seed", range(3))
def test_the_queue_deletes_what_earlier_releases_delete(world: World, me: int, monkeypatch, seed: int) -> None:
    """They sort all expired znodes by path. Any other choice would split the state of a cell with mixed versions."""
    limit = 1_000 if is_compiled() else 3  # a compiled build has inlined the constant
    monkeypatch.setattr(_reaper, "REAPED_MAX", limit)
    rng, tree = random.Random(seed), world.tree
    paths = [b"/%d" % number for number in range(40)]
    for _ in range(250):
        for path in rng.sample(paths, 4):
            ttl_ms = rng.choice((1, 500, SECOND, rng.randrange(1, 4 * SECOND)))
            refused = multi(1, op_set(path, b"x"), op_delete(path), op_check(b"/none", 0))
            others = [set_data(1, path, b"x"), delete(1, path), create(1, path + b"/c"), delete(1, path + b"/c")]
            world.one(me, rng.choice([create_ttl(1, path, ttl_ms)] * 4 + [refused, others[-1], *others]))
        since_ms = world.cell_time_ms
        step_ms = rng.choice((1, 250, SECOND, SECOND - since_ms % SECOND, rng.randrange(1, 2 * SECOND)))
        now_ms, before = since_ms + step_ms, set(tree.nodes)
        expired = sorted(
            path
            for path, node in tree.nodes.items()
            if ttl_of(node.owner) and node.children is None and node.written_ms + ttl_of(node.owner) <= now_ms
        )
        expected = expired[:limit] if now_ms // SECOND > since_ms // SECOND else []
        tree.would_reap(since_ms, now_ms + 5 * SECOND)  # a leader looks ahead, and then loses its ballot
        assert tree.would_reap(since_ms, now_ms) is bool(expected)
        pass_time(world, step_ms - 1)  # each batch adds a millisecond
        assert sorted(before - set(tree.nodes)) == expected


@pytest.mark.requires("pure")
def test_a_step_of_a_mass_expiry_visits_only_what_it_deletes(world: World, me: int, monkeypatch) -> None:
    """A step that visited the whole backlog would block the leader for longer than an election."""
    world.write(me, *(create_ttl(n, b"/%d" % n, SECOND) for n in range(4_000)))
    visited = []
    counting = SimpleNamespace(
        heappush=heapq.heappush,
        heappop=lambda heap: visited.append(1) or heapq.heappop(heap),
        heapify=lambda heap: visited.append(len(heap)) or heapq.heapify(heap),
    )
    monkeypatch.setattr(_reaper, "heapq", counting)
    pass_time(world, 2 * SECOND)
    assert 1_000 <= sum(visited) < 2_100


def test_a_multi_read_marks_the_expired_znodes_that_wait_for_their_deletion(world: World, me: int) -> None:
    """A client cannot read the cell time, so only the replica can tell it."""
    world.write(me, *(create_ttl(n, b"/%d" % n, SECOND) for n in range(1_000)))
    world.write(me, *(create_ttl(1, path, SECOND) for path in (b"/overdue", b"/parent", b"/written")))
    world.write(me, create(1, b"/parent/child"), create_ttl(2, b"/later", 9 * SECOND))
    pass_time(world, 2 * SECOND)
    world.one(me, set_data(1, b"/written", b"v"))
    for path in (b"/overdue", b"/parent", b"/written", b"/later"):
        request = struct.pack(">i?ii", 4, False, -1, len(path)) + path + b"\0" + struct.pack(">i?i", -1, True, -1)
        reply = world.tree.read(frame(1, 22, request), me, 1, world.sink)
        [owner] = struct.unpack_from(">q", reply, len(reply) - 9 - 24)
        assert (owner < 0) is is_overdue(world.tree.nodes[path], world.tree.cell_time_ms) is (path == b"/overdue")
        assert world.read(me, exists(1, path)).stat()["ephemeral_owner"] == 0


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
