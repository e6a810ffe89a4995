"""Quotas, as ZooKeeper has them: limits below `/zookeeper/quota`, and statistics that are computed."""

import random

import pytest
from tree_world import World, create, delete, exists, get_data, multi, op_create, op_delete, op_set, set_data

from synod.core.tree import Tree, encode_raise

ROOM = b"/zookeeper/quota"


@pytest.fixture
def world() -> World:
    world = World(Tree())
    world.command(encode_raise(2))
    return world


@pytest.fixture
def me(world: World) -> int:
    return world.connect(1)


def give(world: World, me: int, path: bytes, limits: bytes) -> None:
    """Do what zkCli's `setquota` does."""
    above = ROOM
    for name in path.split(b"/")[1:]:
        above += b"/" + name
        world.one(me, create(1, above))
    assert world.one(me, create(2, above + b"/zookeeper_limits", limits)).err == 0
    assert world.one(me, create(3, above + b"/zookeeper_stats", b"count=0,bytes=0")).err == 0
    world.tree.check()


def statistics(world: World, me: int, path: bytes) -> bytes | None:
    return world.read(me, get_data(4, ROOM + path + b"/zookeeper_stats")).field()


def test_hard_limits_refuse_what_would_exceed_them(world: World, me: int) -> None:
    """The znode itself counts, and of the bytes those of values. Deletions are always possible."""
    world.one(me, create(1, b"/app", b"12"))
    give(world, me, b"/app", b"count=-1,bytes=-1=;byteHardLimit=10;countHardLimit=3")
    assert statistics(world, me, b"/app") == b"count=1,bytes=2"
    assert [reply.err for reply in world.write(me, *(create(n, b"/app/%d" % n, b"34") for n in range(3)))] == [
        0,
        0,
        -125,
    ]
    assert world.one(me, set_data(1, b"/app/0", b"34567")).err == 0
    assert world.one(me, set_data(1, b"/app/0", b"3456789")).err == -125
    assert statistics(world, me, b"/app") == b"count=3,bytes=9"
    assert world.one(me, delete(1, b"/app/1")).err == 0
    assert world.one(me, create(1, b"/other", bytes(100))).err == 0
    assert world.one(me, create(1, b"/app2", bytes(100))).err == 0, "a name that begins in the same way is another one"
    world.tree.check()


def test_a_transaction_is_refused_as_a_whole(world: World, me: int) -> None:
    """Each operation counts those before it, and nothing of a refused transaction stays counted."""
    world.one(me, create(1, b"/app"))
    give(world, me, b"/app", b"countHardLimit=3")
    both = multi(1, op_create(b"/app/a", b"x"), op_create(b"/app/b"), op_set(b"/app/a", b"xyz"), op_create(b"/app/c"))
    assert [err for _, err, _ in world.one(me, both).results()] == [0, 0, 0, -125]
    world.tree.check()
    assert statistics(world, me, b"/app") == b"count=1,bytes=0"
    swap = multi(2, op_create(b"/app/a"), op_create(b"/app/b"), op_delete(b"/app/a"), op_create(b"/app/c"))
    assert [err for _, err, _ in world.one(me, swap).results()] == [0, 0, 0, 0]
    world.tree.check()


def test_soft_limits_only_report(world: World, me: int) -> None:
    """A load that goes up and down at the limit is reported once."""
    world.one(me, create(1, b"/app"))
    give(world, me, b"/app", b"count=5,bytes=-1")
    for _ in range(10):
        world.write(me, *(create(n, b"/app/%d" % n) for n in range(5)))
        world.write(me, *(delete(n, b"/app/%d" % n) for n in range(1)))
    assert world.tree.quotas.notices == ["/app has 6 znodes, and its quota is 5"]


def test_the_deepest_quota_counts(world: World, me: int) -> None:
    """A quota inside another takes its part out of that, and gives it back when it ends."""
    world.write(me, create(1, b"/a", b"1"), create(1, b"/a/b", b"22"), create(1, b"/a/b/c", b"333"))
    give(world, me, b"/a", b"count=9")
    give(world, me, b"/a/b", b"count=9")
    assert (statistics(world, me, b"/a"), statistics(world, me, b"/a/b")) == (b"count=1,bytes=1", b"count=2,bytes=5")
    world.one(me, delete(1, ROOM + b"/a/b/zookeeper_limits"))
    world.tree.check()
    assert (statistics(world, me, b"/a"), statistics(world, me, b"/a/b")) == (b"count=3,bytes=6", None)


def test_the_limits_change_with_their_value(world: World, me: int) -> None:
    """What is no number is no limit. The version of the statistics never changes by itself."""
    world.one(me, create(1, b"/app"))
    give(world, me, b"/app", b"countHardLimit=1")
    limits = ROOM + b"/app/zookeeper_limits"
    assert world.one(me, create(1, b"/app/a")).err == -125
    for value in (b"", b"nonsense", b"countHardLimit=,=;;=5", b"countHardLimit=-1", b"countHardLimit=x", None):
        assert world.one(me, set_data(1, limits, value)).err == 0
        assert world.one(me, create(1, b"/app/a")).err == 0
        assert world.one(me, delete(1, b"/app/a")).err == 0
    assert world.read(me, exists(1, ROOM + b"/app/zookeeper_stats")).stat()["version"] == 0
    assert world.read(me, get_data(1, ROOM + b"/app/zookeeper_stats")).stat()["data_length"] == len(b"count=1,bytes=0")


@pytest.mark.requires("pure")  # compiled code does not look up a constant
def test_a_part_that_is_too_large_to_count_gets_no_quota(
    world: World, me: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Counting it would stop every replica of the cell at once."""
    monkeypatch.setattr("synod.core.tree._quotas.QUOTA_ZNODES_MAX", 5)
    world.write(me, create(1, b"/app"), *(create(n, b"/app/%d" % n) for n in range(5)), create(1, ROOM + b"/app"))
    assert world.one(me, create(1, ROOM + b"/app/zookeeper_limits", b"count=9")).err == -8
    world.one(me, delete(1, b"/app/0"))
    assert world.one(me, create(1, ROOM + b"/app/zookeeper_limits", b"count=9")).err == 0
    assert world.tree.quotas.notices == ["cannot set a quota on /app: there are too many znodes to count"]


def test_quotas_of_a_lower_level_hold_from_the_raise_on() -> None:
    """Before it, zkCli could set them, and nothing came of it. What is exceeded already is reported, and stays."""
    world = World(Tree())
    me = world.connect(1)
    world.write(me, create(1, b"/app"), create(2, b"/app/a"))
    give(world, me, b"/app", b"countHardLimit=1")
    assert statistics(world, me, b"/app") == b"count=0,bytes=0", "what the client has written"
    world.command(encode_raise(2))
    world.tree.check()
    assert statistics(world, me, b"/app") == b"count=2,bytes=0"
    assert world.tree.quotas.notices == ["/app has 2 znodes, and its quota is 1"]
    assert world.one(me, create(1, b"/app/b")).err == -125


PATHS = [b"/a", b"/a/b", b"/a/b/c", b"/a/d", b"/e", ROOM + b"/a", ROOM + b"/a/b"]


@pytest.mark.parametrize("seed", range(4))
def test_the_counts_follow_every_write(world: World, me: int, seed: int) -> None:
    """After any requests, failed transactions included, they equal a new count; and so they do in a restored replica."""
    rng = random.Random(seed)
    paths = [
        *PATHS,
        *(path + b"/zookeeper_limits" for path in PATHS[-2:]),
        *(path + b"/zookeeper_stats" for path in PATHS[-2:]),
    ]
    refused = 0
    for number in range(800):
        value = rng.choice([None, b"", b"x", b"countHardLimit=2", b"byteHardLimit=20;countHardLimit=3"])
        made = [
            rng.choice([op_create(path, value), op_create(path, value), op_delete(path), op_set(path, value)])
            for path in rng.choices(paths, k=rng.randrange(1, 4))
        ]
        if rng.random() < 0.5:
            refused += any(err == -125 for _, err, _ in world.one(me, multi(number, *made)).results())
        else:
            refused += any(
                reply.err == -125
                for reply in world.write(me, *(b"".join(_framed(number, op, body)) for op, body in made))
            )
        world.tree.check()
    assert refused > 0
    assert len(world.tree.quotas.table) <= 2
    world.tree.begin_snapshot()
    chunks = []
    while (chunk := world.tree.snapshot_step(1_000)) is not None:
        chunks.append(chunk)
    Tree.restore(chunks).check()


def _framed(xid: int, op: int, body: bytes) -> tuple[bytes, ...]:
    return (8 + len(body)).to_bytes(4, "big"), xid.to_bytes(4, "big"), op.to_bytes(4, "big"), body
