"""Each replica notes when a client that has waited for a lock gets it."""

import pytest
from tree_world import World, close, create, delete, multi, op_check, op_delete

from synod.base import Ballot
from synod.core.tree import encode_expire

BALLOT = Ballot(1, 1)
QUEUED = 3  # ephemeral and sequential
MARKS = {"W": b"__lock__", "R": b"__rlock__"}


def queued(kinds: str) -> tuple[World, list[int], list[bytes]]:
    """Return a lock with writers and readers, their sessions and their paths. Its first child is a nested lock."""
    world = World()
    world.open_ballot(BALLOT)
    sessions = [world.connect(conn + 1) for conn in range(len(kinds))]
    world.write(sessions[0], create(1, b"/lock"), create(2, b"/lock/0123456789"))
    for session, kind in zip(sessions, kinds, strict=True):
        world.write(session, create(3, b"/lock/c" + MARKS[kind], flags=QUEUED))
    return world, sessions, [*world.tree.nodes[b"/lock"].children][1:]


@pytest.mark.parametrize("way", ["release", "transaction", "break", "close", "expiry"])
def test_the_next_holder_gets_the_time_at_which_the_first_one_left(way) -> None:
    world, sessions, paths = queued("WWW")
    for place in range(3):
        session, path = sessions[place], paths[place]
        if way == "expiry":
            world.command(encode_expire(session, 1, BALLOT))
        elif way == "break":
            world.write(sessions[-1], delete(4, path))
        else:
            frames = {"release": delete(4, path), "transaction": multi(4, op_delete(path)), "close": close(4)}
            world.write(session, frames[way])
        assert world.tree.handovers.acquired_ms == dict.fromkeys(paths[place + 1 : place + 2], world.wall_ms)


@pytest.mark.parametrize(
    ("kinds", "leaving", "unblocked"),
    [
        ("WWW", 1, []),
        ("WRRWR", 0, [1, 2]),
        ("RRW", 0, []),
        ("RW", 0, [1]),
        ("RWRW", 1, [2]),
        ("WWR", 1, []),
    ],
)
def test_only_the_clients_that_a_deletion_unblocks_get_a_time(kinds, leaving, unblocked) -> None:
    world, sessions, paths = queued(kinds)
    world.write(sessions[leaving], delete(4, paths[leaving]))
    assert world.tree.handovers.acquired_ms == {paths[place]: world.wall_ms for place in unblocked}


def test_a_refused_transaction_changes_no_time() -> None:
    world, sessions, paths = queued("WWW")
    world.write(sessions[0], delete(4, paths[0]))
    before = {paths[1]: world.wall_ms}
    world.write(sessions[1], multi(4, op_delete(paths[1]), op_check(b"/missing", -1)))
    world.write(sessions[1], multi(5, op_delete(b"/lock/0123456789")))
    assert world.tree.handovers.acquired_ms == before


def test_a_waiter_keeps_its_place_when_its_deletion_is_refused() -> None:
    world, sessions, paths = queued("WWW")
    world.write(sessions[1], multi(4, op_delete(paths[1]), op_check(b"/missing", -1)))
    world.write(sessions[0], delete(4, paths[0]))
    assert world.tree.handovers.acquired_ms == {paths[1]: world.wall_ms}
