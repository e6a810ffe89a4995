"""Equal states give equal digests, however and whenever the hashing steps run."""

import random

import pytest
from tree_load import Load
from tree_world import RecordingSink, World, create, delete, set_acl, set_data

from synod.core.tree import Tree, encode_digest_now
from synod.core.tree._digest import entity_hash


def recomputed(tree: Tree) -> int:
    """Compute the digest directly: every entity is hashed again."""
    return tree.compute_digest()


@pytest.mark.parametrize("seed", range(8))
def test_steps_of_any_size_at_any_time_give_the_digest_of_the_freeze(seed: int) -> None:
    """This holds while znodes change and a snapshot runs between the freeze and the hashing."""
    load = Load(seed)
    rng = random.Random(seed)
    tree, sink = Tree(), RecordingSink()
    expected: dict[int, int] = {}
    seen: dict[int, int] = {}
    for slot in range(1, 300):
        batch = load.batch(tree)
        tree.apply(slot, batch, sink)
        if rng.random() < 0.1:
            tree.freeze()
        if tree.digest_pending and tree._digest._slot == slot:
            expected[slot] = recomputed(tree)
        if rng.random() < 0.05:
            tree.begin_snapshot()
        if rng.random() < 0.7:
            tree.digest_step(rng.choice([1, 2, 7, 50]))
        seen[tree.digest_slot] = tree.digest()
    while tree.digest_step(3):
        pass
    seen[tree.digest_slot] = tree.digest()
    del seen[0]
    assert len(seen) > 5
    assert all(expected[slot] == value for slot, value in seen.items())


def test_every_1024th_slot_is_digested() -> None:
    """All replicas digest the state at the same slots, so that the digests can be compared."""
    tree, sink = Tree(), RecordingSink()
    for slot in range(1, 2100):
        tree.apply(slot, b"", sink)
        tree.digest_step(2)
    assert tree.digest_slot == 2048
    for slot in range(2100, 3073):
        tree.apply(slot, b"", sink)
    assert tree.digest_pending
    assert (tree.digest_slot, tree._digest._slot) == (2048, 3072)


def test_a_digest_command_takes_the_state_after_its_slot() -> None:
    """The digest covers its whole slot, and no later write changes it while it is computed in steps."""
    world = World()
    session = world.connect(1)
    group = world.group(world.slice(session, create(1, b"/a")))
    world.command(encode_digest_now(), group)
    expected = recomputed(world.tree)
    world.write(session, set_data(2, b"/a", b"later"), create(3, b"/b"))
    assert world.tree.digest_step(10**6) is False
    assert world.tree.digest() == expected
    assert world.tree.digest_slot == world.tree.slot - 1
    assert recomputed(world.tree) != expected


def test_each_replicated_field_counts() -> None:
    """If the digest omitted a field, replicas could differ in it without notice."""
    world = World()
    session_id = world.connect(1)
    world.write(session_id, create(1, b"/a", b"v"))
    tree = world.tree
    node, session = tree.nodes[b"/a"], tree.sessions[session_id]
    base = recomputed(tree)

    def differs(entity: object, name: str, value: object) -> None:
        old = getattr(entity, name)
        setattr(entity, name, value)
        assert recomputed(tree) != base, name
        setattr(entity, name, old)
        assert recomputed(tree) == base

    for name in ("czxid", "mzxid", "pzxid", "ctime", "mtime", "version", "creates", "aversion", "owner"):
        differs(node, name, getattr(node, name) + 1)
    differs(node, "data", b"w")
    differs(node, "data", None)
    differs(node, "path", b"/b")
    differs(node, "acl", tree.share_acl(((1, b"world", b"anyone"),)))
    for name in ("id", "timeout_ms", "attach_epoch"):
        differs(session, name, getattr(session, name) + 1)
    differs(session, "password_hash", bytes(16))
    differs(session, "identities", [(b"digest", b"x:y")])
    differs(session, "silent_since_ms", 0)
    for name in ("zxid", "cell_time_ms", "slot"):
        differs(tree, name, getattr(tree, name) + 1)
    differs(tree, "opening_ballot", (9, 9))
    differs(tree, "origins", {1: (1, 9)})
    differs(tree, "configuration", b"other")


def test_a_change_of_an_access_list_is_hashed() -> None:
    """Replicas with different ACLs must have different digests (etcd #14571)."""
    world = World()
    session = world.connect(1)
    world.write(session, create(1, b"/a", b"v"), create(2, b"/b", b"v"))
    digests = set()
    for permissions in (31, 1, 31):
        world.write(session, set_acl(3, b"/a", [(permissions, b"world", b"anyone"), (16, b"world", b"anyone")]))
        world.tree.freeze()
        world.tree.digest_step(10**6)
        assert world.tree.digest() == recomputed(world.tree)
        digests.add(world.tree.digest())
    assert len(digests) == 3


def test_null_and_empty_values_have_other_digests() -> None:
    """Replicas that differ only in null and empty data are noticed."""
    world = World()
    session = world.connect(1)
    world.write(session, create(1, b"/a", b""))
    node = world.tree.nodes[b"/a"]
    empty = entity_hash(node)
    node.data = None
    assert entity_hash(node) != empty


def test_a_freeze_before_the_last_one_is_hashed_finishes_that_first() -> None:
    """No digest is lost when the next one begins early."""
    world = World()
    session = world.connect(1)
    world.write(session, *(create(n, b"/n%d" % n) for n in range(20)))
    world.tree.freeze()
    first, slot = recomputed(world.tree), world.tree.slot
    world.write(session, *(delete(n, b"/n%d" % n) for n in range(10)))
    world.tree.freeze()
    assert (world.tree.digest(), world.tree.digest_slot) == (first, slot)
    assert world.tree.digest_step(10**6) is False
    assert world.tree.digest() == recomputed(world.tree)


def steps_to_digest(tree: Tree, budget: int) -> int:
    """Count the steps that a digest takes."""
    count = 1
    while tree.digest_step(budget):
        count += 1
    return count


def test_a_step_hashes_fewer_znodes_when_their_values_are_large() -> None:
    """All replicas hash the same slot: steps of a fixed number of znodes could stop them all for seconds."""
    world = World()
    session = world.connect(1)
    world.write(session, *(create(n, b"/n%d" % n, bytes(200_000)) for n in range(10)))
    world.tree.freeze()
    expected = recomputed(world.tree)
    assert steps_to_digest(world.tree, 100) >= 10
    assert world.tree.digest() == expected


def test_large_values_that_are_deleted_while_a_digest_waits_are_hashed_step_by_step_as_well() -> None:
    """One batch can delete hundreds of large values. Hashing them before the deletion would delay it."""
    world = World()
    session = world.connect(1)
    paths = [b"/n%d" % n for n in range(10)]
    world.write(session, *(create(1, path, bytes(200_000)) for path in paths))
    world.tree.freeze()
    expected = recomputed(world.tree)
    world.write(session, *(delete(2, path) for path in paths[:5]), *(set_data(3, path, b"") for path in paths[5:]))
    assert steps_to_digest(world.tree, 100) >= 10
    assert world.tree.digest() == expected
    world.tree.freeze()
    assert steps_to_digest(world.tree, 100) == 1
    assert world.tree.digest() == recomputed(world.tree)


def test_a_digest_is_skipped_while_large_values_wait_for_the_last_one() -> None:
    """Beginning a new digest would finish the last one at once."""
    world = World()
    session = world.connect(1)
    world.write(session, *(create(n, b"/n%d" % n, bytes(200_000)) for n in range(10)))
    world.command(encode_digest_now())
    first = world.tree.frozen_slot
    world.command(encode_digest_now())
    assert world.tree.frozen_slot == first == world.tree.slot - 1
    steps_to_digest(world.tree, 500)
    world.command(encode_digest_now())
    assert world.tree.frozen_slot == world.tree.slot
