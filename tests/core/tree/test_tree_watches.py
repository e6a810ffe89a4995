"""Each change triggers the right watches, and each connection gets one event, before the reply with the change.

Ref: ZooKeeper's Programmer's Guide, "Semantics of Watches"; WatchManager and DataTree of its server.
"""

import itertools

import pytest
from tree_world import (
    World,
    add_watch,
    check_watches,
    children,
    create,
    delete,
    exists,
    get_data,
    multi,
    op_check,
    op_create,
    op_delete,
    op_set,
    remove_watches,
    set_acl,
    set_data,
    set_watches,
)

import synod.core.tree._watches as watches_module
from synod.wire import XID_AUTH

CREATED, DELETED, CHANGED, CHILDREN = 1, 2, 3, 4


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def me(world: World) -> int:
    return world.connect(1)


@pytest.fixture
def other(world: World) -> int:
    return world.connect(2)


def events(world: World, conn: int) -> list[tuple[int, bytes]]:
    return [reply.event() for reply in world.sink.take(conn)]


def test_data_watches(world: World, me: int, other: int) -> None:
    """A data watch fires once, for a creation, a change or a deletion, and not for children."""
    world.read(me, exists(1, b"/a", watch=True))
    world.write(other, create(1, b"/a"))
    assert events(world, 1) == [(CREATED, b"/a")]
    world.read(me, get_data(1, b"/a", watch=True))
    world.write(other, set_data(1, b"/a", b"x"), set_data(2, b"/a", b"y"))
    assert events(world, 1) == [(CHANGED, b"/a")], "a watch fires once"
    world.read(me, exists(1, b"/a", watch=True))
    world.write(other, create(1, b"/a/c"))
    assert events(world, 1) == [], "children are not data"
    world.write(other, delete(1, b"/a/c"), delete(2, b"/a"))
    assert events(world, 1) == [(DELETED, b"/a")]


@pytest.mark.parametrize("request_", [exists, get_data])
def test_a_watch_of_the_empty_path_is_one_of_the_root(world: World, me: int, other: int, request_) -> None:
    """A read of the empty path answers for the root, so its watch must tell of the root."""
    world.read(me, request_(1, b"", watch=True))
    world.write(other, set_data(1, b"/", b"x"))
    assert events(world, 1) == [(CHANGED, b"/")]


def test_child_watches(world: World, me: int, other: int) -> None:
    """A child watch fires once, when a child is created or deleted, and not for data."""
    world.write(other, create(1, b"/p"))
    world.read(me, children(1, b"/p", watch=True))
    world.write(other, set_data(1, b"/p", b"x"))
    assert events(world, 1) == []
    world.write(other, create(2, b"/p/a"), create(3, b"/p/b"))
    assert events(world, 1) == [(CHILDREN, b"/p")]
    world.read(me, children(1, b"/p", watch=True))
    world.write(other, delete(4, b"/p/a"))
    assert events(world, 1) == [(CHILDREN, b"/p")]
    world.read(me, children(1, b"/p", watch=True))
    world.write(other, delete(5, b"/p/b"), delete(6, b"/p"))
    assert events(world, 1) == [(CHILDREN, b"/p")]


def test_a_deletion_is_told_once_though_two_watches_match(world: World, me: int, other: int) -> None:
    """A client gets one event for a deletion, however many of its watches match."""
    world.write(other, create(1, b"/p"))
    world.read(me, children(1, b"/p", watch=True))
    world.read(me, get_data(1, b"/p", watch=True))
    world.read(me, add_watch(1, b"/p", 0))
    world.read(me, add_watch(1, b"/", 1))
    world.write(other, delete(1, b"/p"))
    assert events(world, 1) == [(DELETED, b"/p")]


def test_no_watch_is_left_by_a_refused_read(world: World, me: int, other: int) -> None:
    """A read that finds no znode sets no watch."""
    assert world.read(me, get_data(1, b"/a", watch=True)).err == -101
    assert world.read(me, children(1, b"/a", watch=True)).err == -101
    world.write(other, create(1, b"/a"))
    assert events(world, 1) == []


def test_persistent_watches_stay_and_see_data_and_children(world: World, me: int, other: int) -> None:
    """A persistent watch reports every change of its znode and of the list of children, in order."""
    assert world.read(me, add_watch(1, b"/p", 0)).body == b"\0\0\0\0"
    world.write(other, create(1, b"/p"), set_data(2, b"/p", b"x"), create(3, b"/p/c"), set_data(4, b"/p/c", b""))
    world.write(other, delete(5, b"/p/c"), delete(6, b"/p"), create(7, b"/p"))
    assert events(world, 1) == [
        (CREATED, b"/p"),
        (CHANGED, b"/p"),
        (CHILDREN, b"/p"),
        (CHILDREN, b"/p"),
        (DELETED, b"/p"),
        (CREATED, b"/p"),
    ]


def test_recursive_watches_see_everything_below_but_no_children_events(world: World, me: int, other: int) -> None:
    """A recursive watch reports each changed znode below its path once."""
    world.read(me, add_watch(1, b"/p", 1))
    world.write(other, create(1, b"/p"), create(2, b"/p/c"), create(3, b"/p/c/d"), create(4, b"/pp"))
    world.write(other, set_data(5, b"/p/c/d", b"x"), delete(6, b"/p/c/d"))
    assert events(world, 1) == [
        (CREATED, b"/p"),
        (CREATED, b"/p/c"),
        (CREATED, b"/p/c/d"),
        (CHANGED, b"/p/c/d"),
        (DELETED, b"/p/c/d"),
    ]


def test_an_unknown_mode_is_refused(world: World, me: int) -> None:
    """A watch of an unknown mode gets BadArguments and is not set."""
    assert world.read(me, add_watch(1, b"/p", 2)).err == -8
    assert len(world.tree.watches) == 0


def test_one_shot_and_lasting_watches_on_one_path_do_not_disturb_each_other(world: World, me: int, other: int) -> None:
    """ZooKeeper had this bug (ZOOKEEPER-4466): a one-shot watch replaced the permanent one."""
    world.write(other, create(1, b"/p"))
    world.read(me, add_watch(1, b"/p", 0))
    world.read(me, get_data(2, b"/p", watch=True))
    world.write(other, set_data(2, b"/p", b"1"), set_data(3, b"/p", b"2"))
    assert events(world, 1) == [(CHANGED, b"/p")] * 2


def test_check_and_remove(world: World, me: int, other: int) -> None:
    """A client can look for its watches by kind, and removed ones never fire."""
    world.write(other, create(1, b"/p"))
    assert world.read(me, check_watches(1, b"/p", 3)).err == -121
    world.read(me, get_data(1, b"/p", watch=True))
    world.read(me, children(1, b"/p", watch=True))
    world.read(me, add_watch(1, b"/p", 0))
    for type_, there in ((1, 0), (2, 0), (3, 0), (4, 0), (5, -121), (0, -8), (6, -8)):
        assert world.read(me, check_watches(1, b"/p", type_)).err == there
    assert world.read(me, remove_watches(1, b"/p", 2)).err == 0
    assert world.read(me, check_watches(1, b"/p", 2)).err == -121
    assert world.read(me, remove_watches(1, b"/p", 3)).err == 0
    assert world.read(me, remove_watches(1, b"/p", 3)).err == -121
    assert world.read(other, check_watches(1, b"/p", 3)).err == -121
    world.write(other, set_data(2, b"/p", b"x"))
    assert events(world, 1) == []
    assert len(world.tree.watches) == 0


def test_set_watches_fires_what_was_missed_and_arms_the_rest(world: World, me: int, other: int) -> None:
    """After a reconnect a client learns of each change since its last zxid, and keeps its other watches."""
    world.write(other, create(1, b"/same"), create(2, b"/changed"), create(3, b"/gone"), create(4, b"/p"))
    since = world.tree.zxid
    world.write(other, set_data(5, b"/changed", b"x"), delete(6, b"/gone"), create(7, b"/new"), create(8, b"/p/c"))
    reply = world.read(
        me,
        set_watches(
            -8,
            since,
            data=[b"/same", b"/changed", b"/gone"],
            exist=[b"/new", b"/never"],
            child=[b"/p", b"/same", b"/gone2"],
            persistent=[b"/changed"],
            recursive=[b"/p"],
        ),
    )
    assert (reply.xid, reply.err, reply.body) == (-8, 0, b"")
    assert events(world, 1) == [
        (CHANGED, b"/changed"),
        (DELETED, b"/gone"),
        (CREATED, b"/new"),
        (CHILDREN, b"/p"),
        (DELETED, b"/gone2"),
    ]
    world.write(other, set_data(9, b"/same", b"1"), create(10, b"/never"), create(11, b"/same/c"))
    world.write(other, set_data(12, b"/changed", b"2"), create(13, b"/p/c/d"))
    assert events(world, 1) == [
        (CHANGED, b"/same"),
        (CREATED, b"/never"),
        (CHILDREN, b"/same"),
        (CHANGED, b"/changed"),
        (CREATED, b"/p/c/d"),
    ]


def test_the_event_precedes_the_reply_that_shows_the_change(world: World, me: int) -> None:
    """Caches rely on this: a client that has seen the reply must have seen the event."""
    world.write(me, create(1, b"/a"))
    world.read(me, get_data(2, b"/a", watch=True))
    got = world.write(me, set_data(3, b"/a", b"x"), set_data(4, b"/a", b"y"))
    assert [reply.xid for reply in got] == [-1, 3, 4]
    assert got[0].zxid == got[1].zxid
    for reply, following in itertools.pairwise(got):
        assert reply.zxid <= following.zxid


def test_only_a_successful_multi_notifies_watches(world: World, me: int, other: int) -> None:
    """A transaction that is refused causes no event for the operations before the refused one."""
    world.write(other, create(1, b"/p"))
    world.read(me, add_watch(1, b"/", 1))
    world.write(other, multi(1, op_create(b"/p/a"), op_set(b"/p", b"x"), op_check(b"/p", 0)))
    assert events(world, 1) == []
    world.write(other, multi(1, op_create(b"/p/a"), op_set(b"/p", b"x"), op_delete(b"/p/a")))
    assert events(world, 1) == [(CREATED, b"/p/a"), (CHANGED, b"/p"), (DELETED, b"/p/a")]


def test_events_of_what_the_session_may_not_read_are_withheld(world: World, me: int, other: int) -> None:
    """A watch must not reveal that a hidden znode exists or changes (CVE-2024-23944)."""
    world.auth(other, b"digest", b"joe:hash")
    secret = [(31, b"auth", b"")]
    world.read(me, exists(1, b"/s", watch=True))
    world.read(me, add_watch(1, b"/", 1))
    world.sink.take(2)
    world.write(other, create(1, b"/s", acl=secret), set_data(2, b"/s", b"x"))
    assert events(world, 1) == []
    world.auth(me, b"digest", b"joe:hash")
    world.sink.take(1)
    world.write(other, set_data(3, b"/s", b"y"))
    assert events(world, 1) == [(CHANGED, b"/s")]


def test_a_watch_whose_event_was_withheld_fires_when_its_owner_may_read_again(
    world: World, me: int, other: int
) -> None:
    """If a client loses its permission for a while, its watches work again afterwards, whatever happened in between."""
    world.auth(other, b"digest", b"joe:hash")
    world.sink.take(2)
    mine, everybody = [(31, b"auth", b"")], [(31, b"world", b"anyone")]
    world.write(other, create(1, b"/p"), create(2, b"/p/a"))

    def follow() -> None:
        world.read(me, get_data(1, b"/p", watch=True))
        world.read(me, children(1, b"/p", watch=True))

    follow()
    world.write(other, set_acl(3, b"/p", mine), set_data(4, b"/p", b"x"), create(5, b"/p/b"))
    assert events(world, 1) == []
    world.write(other, set_acl(6, b"/p", everybody))
    assert events(world, 1) == [(CHANGED, b"/p"), (CHILDREN, b"/p")]
    world.write(other, set_acl(7, b"/p", mine), set_acl(8, b"/p", everybody))
    assert events(world, 1) == [], "nothing happened"
    follow()
    world.write(other, set_acl(9, b"/p", mine), delete(10, b"/p/a"), delete(11, b"/p/b"), delete(12, b"/p"))
    assert events(world, 1) == []
    world.write(other, create(13, b"/p"))
    assert events(world, 1) == [(CREATED, b"/p"), (CHILDREN, b"/p")]
    assert len(world.tree.watches) == 0
    follow()
    since = world.tree.zxid
    world.tree.forget(1)
    world.write(other, set_acl(14, b"/p", mine), set_data(15, b"/p", b"y"), create(16, b"/p/c"))
    world.read(me, set_watches(-8, since, data=[b"/p"], child=[b"/p"]))
    assert events(world, 1) == [], "a new connection does not reveal it either"
    world.write(other, set_acl(17, b"/p", everybody))
    assert events(world, 1) == [(CHANGED, b"/p"), (CHILDREN, b"/p")]


def test_a_withheld_event_is_not_forgotten_on_the_way_to_another_replica(world: World, me: int, other: int) -> None:
    """The client has seen a later zxid than that of the change whose event was withheld."""
    world.auth(other, b"digest", b"joe:hash")
    world.write(other, create(1, b"/p"), create(2, b"/p/a"))
    world.read(me, get_data(1, b"/p", watch=True))
    world.read(me, children(2, b"/p", watch=True))
    world.write(other, set_acl(3, b"/p", [(31, b"auth", b"")]), set_data(4, b"/p", b"x"), create(5, b"/p/b"))
    world.tree.forget(1)
    world.read(me, set_watches(-8, world.tree.zxid, data=[b"/p"], child=[b"/p"]))
    assert events(world, 1) == []
    world.write(other, set_acl(6, b"/p", [(31, b"world", b"anyone")]))
    assert events(world, 1) == [(CHANGED, b"/p"), (CHILDREN, b"/p")]


def test_a_new_identity_brings_the_events_that_were_withheld(world: World, me: int, other: int) -> None:
    """A client may prove its identity after it has set the watch."""
    world.auth(other, b"digest", b"joe:hash")
    world.read(me, exists(1, b"/s", watch=True))
    world.write(other, create(1, b"/s", acl=[(31, b"auth", b"")]))
    world.auth(me, b"digest", b"eve:hash")
    assert [reply.xid for reply in world.sink.take(1)] == [XID_AUTH]
    world.auth(me, b"digest", b"joe:hash")
    event, answer = world.sink.take(1)
    assert (event.event(), answer.xid) == ((CHANGED, b"/s"), XID_AUTH)
    assert len(world.tree.watches) == 0


def test_forget_drops_the_connections_watches_only(world: World, me: int, other: int) -> None:
    """The watches of a closed connection use no memory, and those of others stay."""
    world.write(me, create(1, b"/a"))
    for session in (me, other):
        world.read(session, get_data(1, b"/a", watch=True))
        world.read(session, add_watch(1, b"/", 1))
    world.tree.forget(1)
    assert world.tree.watches.recursive == 1
    world.write(me, set_data(1, b"/a", b"x"))
    assert events(world, 1) == []
    assert events(world, 2) == [(CHANGED, b"/a")]
    world.tree.forget(2)
    world.tree.forget(3)
    assert len(world.tree.watches) == 0
    assert world.tree.watches.table == {}
    assert world.tree.watches.recursive == 0


@pytest.mark.requires("pure")  # a compiled module has its constants built in
def test_watches_of_a_connection_are_bounded(world: World, me: int, other: int, monkeypatch) -> None:
    """A client with too many watches gets QuotaExceeded, and other clients are not affected."""
    monkeypatch.setattr(watches_module, "WATCHES_PER_CONNECTION_MAX", 2)
    world.write(me, create(1, b"/a"))
    assert world.read(me, get_data(1, b"/a", watch=True)).err == 0
    assert world.read(me, exists(1, b"/b", watch=True)).err == -101
    assert world.read(me, exists(1, b"/c", watch=True)).err == -125
    assert world.read(me, children(1, b"/", watch=True)).err == -125
    assert world.read(me, add_watch(1, b"/d", 0)).err == -125
    assert world.read(me, set_watches(1, world.tree.zxid, exist=[b"/x"])).err == -125
    assert world.read(me, children(1, b"/a", watch=True)).err == 0, "another kind on the same path does not count"
    assert world.read(other, exists(1, b"/c", watch=True)).err == -101


@pytest.mark.requires("pure")  # a compiled module has its constants built in
def test_long_paths_are_bounded_too(world: World, me: int, monkeypatch) -> None:
    """The limit on watches also counts the bytes of their paths."""
    monkeypatch.setattr(watches_module, "WATCH_BYTES_PER_CONNECTION_MAX", 10)
    assert world.read(me, exists(1, b"/123456789", watch=True)).err == -101
    assert world.read(me, exists(1, b"/x", watch=True)).err == -125


def test_closing_tells_of_the_ephemerals(world: World, me: int, other: int) -> None:
    """Other clients learn of every ephemeral that ends with a session, and of the changed list of children once."""
    world.write(other, create(1, b"/p"), create(2, b"/p/e", flags=1), create(3, b"/p/f", flags=1))
    world.read(me, children(1, b"/p", watch=True))
    world.read(me, add_watch(1, b"/p", 1))
    world.items(world.slice(other, b"\0\0\0\x08\0\0\0\x01\xff\xff\xff\xf5"))
    assert sorted(events(world, 1)) == [(DELETED, b"/p/e"), (DELETED, b"/p/f"), (CHILDREN, b"/p")]
