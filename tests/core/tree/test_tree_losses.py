"""Each replica notes which numbered ephemerals were deleted against the will of their session, and why."""

from tree_world import World, close, create, delete, multi, op_check, op_delete

from synod.base import Ballot
from synod.core.tree import encode_expire

BALLOT = Ballot(1, 1)
QUEUED = 3  # ephemeral and sequential


def losses(world: World) -> list[tuple[bytes, int, int, bool]]:
    """Whose place was lost, by whom, after which silence, and whether it was the first one."""
    return [(loss.path, loss.by, loss.timeout_ms, loss.first == loss.path) for loss in world.tree.losses.kept]


def test_a_place_in_a_queue_that_is_lost_leaves_a_note() -> None:
    """With the session that deleted it, or the timeout after which the silent session ended, and whether it came first."""
    world = World()
    world.open_ballot(BALLOT)
    one, two, three = (world.connect(conn, 5_000 + conn) for conn in (1, 2, 3))
    world.write(one, create(1, b"/lock"))
    for session in (one, two, three, one):
        world.write(session, create(2, b"/lock/c-", b"who", flags=QUEUED))
    world.write(three, delete(3, b"/lock/c-0000000000"))
    world.command(encode_expire(three, 1, BALLOT))
    world.command(encode_expire(two, 1, BALLOT))
    assert losses(world) == [
        (b"/lock/c-0000000000", three, 0, True),
        (b"/lock/c-0000000002", 0, 5_003, False),
        (b"/lock/c-0000000001", 0, 5_002, True),
    ]
    assert world.tree.losses.kept[0].data == b"who"


def test_what_a_client_gives_back_leaves_no_note() -> None:
    """An ordinary release costs nothing, and says nothing to those who look for lost locks."""
    world = World()
    world.open_ballot(BALLOT)
    session, other = world.connect(1), world.connect(2)
    world.write(session, create(1, b"/lock"))
    for _ in range(2):
        world.write(session, create(2, b"/lock/c-", flags=QUEUED))
    world.write(session, create(3, b"/entry", flags=1))
    world.write(other, delete(4, b"/entry"))
    world.write(session, delete(4, b"/lock/c-0000000000"))
    world.write(session, close(5))
    assert losses(world) == []


def test_a_refused_transaction_leaves_no_note() -> None:
    """The place is still there, and its session may give it back later in the ordinary way."""
    world = World()
    session, other = world.connect(1), world.connect(2)
    world.write(session, create(1, b"/lock"))
    world.write(session, create(2, b"/lock/c-", flags=QUEUED))
    taken = op_delete(b"/lock/c-0000000000")
    world.write(other, multi(3, taken, op_check(b"/missing", -1)))
    assert losses(world) == []
    world.write(other, multi(4, taken))
    assert losses(world) == [(b"/lock/c-0000000000", other, 0, True)]
