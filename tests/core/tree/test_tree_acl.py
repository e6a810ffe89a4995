"""ACLs decide which session may do what. They are checked when a request is applied."""

import pytest
from tree_world import (
    OPEN,
    World,
    acl_bytes,
    children,
    children2,
    create,
    delete,
    exists,
    get_acl,
    get_data,
    multi,
    op_check,
    op_create,
    read,
    set_acl,
    set_data,
)

from synod.core.tree import X509_LEVEL, Tree, encode_raise
from synod.core.tree._acl import _network, permits

READ, WRITE, CREATE, DELETE, ADMIN = 1, 2, 4, 8, 16


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def joe(world: World) -> int:
    session = world.connect(1)
    world.auth(session, b"digest", b"joe:hash")
    world.sink.take(1)
    return session


@pytest.fixture
def eve(world: World) -> int:
    return world.connect(2)


def test_each_permission_guards_its_operations(world: World, joe: int, eve: int) -> None:
    """A request succeeds only with the permission that ZooKeeper asks for it, and else gets NoAuth."""
    requests = {
        READ: [
            (get_data(1, b"/p/c"), False),
            (exists(1, b"/p/c"), False),
            (children(1, b"/p/c"), False),
            (children2(1, b"/p/c"), False),
            (read(1, 104, b"/p/c", None), False),
        ],
        WRITE: [(set_data(1, b"/p/c", b"x"), True)],
        CREATE: [(create(1, b"/p/c/d"), True)],
        DELETE: [(delete(1, b"/p/c/d"), True)],
        ADMIN: [(set_acl(1, b"/p/c", [(31, b"world", b"anyone")]), True)],
    }
    world.write(joe, create(1, b"/p"), create(2, b"/p/c"))
    for perm, guarded in requests.items():
        for request, is_write in guarded:
            world.write(
                joe, set_acl(1, b"/p/c", [(31 - perm, b"world", b"anyone"), (perm | 16, b"digest", b"joe:hash")])
            )
            do = world.one if is_write else world.read
            if perm == ADMIN:
                world.write(joe, set_acl(1, b"/p/c", [(15, b"world", b"anyone"), (16, b"digest", b"joe:hash")]))
            if perm == DELETE:
                world.write(joe, create(1, b"/p/c/d"))
            assert do(eve, request).err == -102
            assert do(joe, request).err == 0
            if perm == CREATE:
                world.write(joe, delete(1, b"/p/c/d"))


def test_a_check_needs_read(world: World, joe: int, eve: int) -> None:
    """A check in a transaction needs the READ permission: otherwise it would reveal a hidden version."""
    world.write(joe, create(1, b"/s", acl=[(31, b"auth", b"")]))
    assert world.one(eve, multi(1, op_check(b"/s", -1))).results()[0][1] == -102
    assert world.one(joe, multi(1, op_check(b"/s", -1))).results()[0][1] == 0


def test_auth_becomes_the_callers_identities(world: World, joe: int, eve: int) -> None:
    """The scheme `auth` in an ACL stands for the identities of the caller, and is refused if it has none."""
    world.auth(joe, b"ip", b"10.1.2.3")
    world.write(joe, create(1, b"/s", acl=[(31, b"auth", b""), (1, b"world", b"anyone")]))
    assert world.read(joe, get_acl(1, b"/s")).body[:-68] == acl_bytes(
        [(31, b"digest", b"joe:hash"), (1, b"world", b"anyone")]
    )
    assert world.one(eve, create(1, b"/t", acl=[(31, b"auth", b"")])).err == -114


def test_get_acl_masks_hashes_without_admin(world: World, joe: int, eve: int) -> None:
    """Only a client with the ADMIN permission sees the password hashes in an ACL."""
    world.write(joe, create(1, b"/s", acl=[(31, b"auth", b""), (1, b"world", b"anyone")]))
    assert world.read(eve, get_acl(1, b"/s")).body[:-68] == acl_bytes(
        [(31, b"digest", b"joe:x"), (1, b"world", b"anyone")]
    )
    world.write(joe, create(1, b"/t", acl=[(31, b"auth", b"")]))
    assert world.read(eve, get_acl(1, b"/t")).err == -102
    assert world.read(eve, get_acl(1, b"/none")).err == -101


@pytest.mark.parametrize(
    ("acl", "code"),
    [
        ([], -114),
        ([(31, b"world", b"nobody")], -114),
        ([(31, b"unheard", b"of")], -114),
        ([(31, b"digest", b"nocolon")], -114),
        ([(31, b"digest", b"a:b:c")], -114),
        ([(31, b"digest", b"a:\xff")], -114),
        ([(31, b"digest", b"a:b")], 0),
        ([(31, b"ip", b"10.0.0.0/33")], -114),
        ([(31, b"ip", b"10.0.0")], -114),
        ([(31, b"ip", b"10.0.0.256")], -114),
        ([(31, b"ip", b"10.0.0.0/8")], 0),
        ([(31, b"ip", b"10.0.0.1")], 0),
        ([(31, None, b"x")], -114),
        ([(31, b"world", None)], -114),
    ],
)
def test_which_acls_are_valid(world: World, joe: int, acl: list, code: int) -> None:
    """An ACL that is empty, or has an unknown scheme or a malformed id, is refused with InvalidACL."""
    assert world.one(joe, create(1, b"/x", acl=acl)).err == code


def test_duplicates_are_dropped(world: World, joe: int) -> None:
    """An entry that an ACL has twice is stored once."""
    world.write(joe, create(1, b"/x", acl=OPEN + OPEN))
    assert world.read(joe, get_acl(1, b"/x")).body[:-68] == acl_bytes(OPEN)


def test_ip_matches_by_network(world: World, eve: int) -> None:
    """An `ip` entry covers every address of its network, and a malformed address covers none."""
    world.auth(eve, b"ip", b"10.1.2.3")
    for network, may in (
        (b"10.1.2.3", True),
        (b"10.0.0.0/8", True),
        (b"10.1.3.0/23", True),
        (b"10.1.3.0/24", False),
        (b"0.0.0.0/0", True),
        (b"11.1.2.3", False),
    ):
        world.write(eve, create(1, b"/x"), set_acl(2, b"/x", [(1, b"ip", network)]))
        assert (world.read(eve, get_data(3, b"/x")).err == 0) == may
        assert world.one(eve, delete(4, b"/x")).err == 0
    assert _network(b"1.2.3.4/5/6") is None
    assert _network(b"+1.2.3.4") is None


def test_super_may_everything(world: World, joe: int, eve: int) -> None:
    """A session with the identity `super` passes every ACL."""
    world.write(joe, create(1, b"/s", acl=[(1, b"auth", b"")]))
    assert world.one(eve, set_data(2, b"/s", b"x")).err == -102
    world.auth(eve, b"super", b"")
    assert world.one(eve, set_data(2, b"/s", b"x")).err == 0
    world.sink.take(2)


def test_a_cached_reply_is_not_served_past_the_acl(world: World, joe: int, eve: int) -> None:
    """A reply that is cached for one client is refused to another one without the READ permission."""
    world.write(joe, create(1, b"/s", b"secret", acl=[(31, b"auth", b"")]))
    assert world.read(joe, get_data(2, b"/s")).field() == b"secret"
    assert world.read(eve, get_data(3, b"/s")).err == -102
    assert world.read(eve, children(3, b"/s")).err == -102


def test_a_closed_acl_takes_effect_for_cached_replies_at_once(world: World, joe: int, eve: int) -> None:
    """The first read after a change of the ACL obeys the new one, even if the reply was cached."""
    world.write(joe, create(1, b"/s", b"secret"))
    assert world.read(eve, get_data(3, b"/s")).err == 0
    world.write(joe, set_acl(2, b"/s", [(31, b"auth", b"")]))
    assert world.read(eve, get_data(3, b"/s")).err == -102


def test_equal_acls_are_one_object(world: World, joe: int) -> None:
    """Znodes with equal ACLs share one in memory."""
    for name in (b"/a", b"/b"):
        world.write(joe, create(1, name, acl=[(3, b"digest", b"joe:hash")]))
    nodes = world.tree.nodes
    assert nodes[b"/a"].acl is nodes[b"/b"].acl
    assert Tree().nodes[b"/"].acl is nodes[b"/"].acl
    assert permits(nodes[b"/a"].acl, WRITE, [(b"digest", b"joe:hash")])
    assert not permits(nodes[b"/a"].acl, CREATE, [(b"digest", b"joe:hash")])


def test_too_many_entries_are_malformed(world: World, joe: int) -> None:
    """An ACL has up to 256 entries; the request with a longer one is refused."""
    acl = [(1, b"digest", b"u%d:h" % n) for n in range(257)]
    assert world.one(joe, create(1, b"/x", acl=acl)).err == -5
    assert world.one(joe, create(1, b"/x", acl=acl[:256])).err == 0


def test_an_acl_that_was_stored_is_read_again(world: World) -> None:
    """`auth` is replaced by each identity of the caller, so a stored ACL may have more entries than a request."""
    session = world.connect(1)
    for name in (b"joe:hash", b"ann:hash"):
        world.auth(session, b"digest", name)
    world.write(session, create(1, b"/x", acl=[(perms, b"auth", b"") for perms in range(1, 201)]))
    tree = world.tree
    assert len(tree.nodes[b"/x"].acl.entries) == 400
    tree.begin_snapshot()
    again = Tree.restore(list(iter(lambda: tree.snapshot_step(1 << 20), None)))
    assert again.nodes[b"/x"].acl.entries == tree.nodes[b"/x"].acl.entries


@pytest.fixture
def newer() -> World:
    """Make a cell at the highest feature level."""
    world = World()
    world.command(encode_raise(X509_LEVEL))
    return world


def test_the_subjects_of_certificates_count_from_their_level_on(world: World, newer: World) -> None:
    """At an earlier level, a replica of the previous version would refuse such an ACL."""
    acl = [(31, b"x509", b"CN=app,O=prod")]
    assert world.one(world.connect(1), create(1, b"/x", acl=acl)).err == -114
    other, app = newer.connect(1), newer.connect(2)
    newer.auth(app, b"x509", b"CN=app,O=prod")
    assert newer.one(other, create(1, b"/x", acl=acl)).err == 0
    assert newer.read(other, get_data(2, b"/x")).err == -102
    assert newer.read(app, get_data(2, b"/x")).err == 0
    assert newer.one(app, create(3, b"/mine", acl=[(31, b"auth", b"")])).err == 0
    assert newer.read(other, get_data(4, b"/mine")).err == -102
    for name in (b"app", b"", b"CN=\xff"):
        assert newer.one(app, create(5, b"/y", acl=[(31, b"x509", name)])).err == -114


def test_an_acl_is_bounded_as_it_is_stored(newer: World) -> None:
    """Without the limit, one request could delay all replicas for seconds."""
    session = newer.connect(1)
    for n in range(64):
        newer.auth(session, b"digest", b"%d:" % n)
    fits = [(perms, b"auth", b"") for perms in range(1, 3)]
    named = [(1, b"ip", b"10.0.0.%d" % n) for n in range(128)]
    assert newer.one(session, create(1, b"/x", acl=[*fits, *named])).err == 0
    assert newer.one(session, create(2, b"/y", acl=[*fits, *named, (1, b"world", b"anyone")])).err == -114
    same = [op_create(b"/s%d" % n, acl=fits) for n in range(200)]
    assert newer.one(session, multi(3, *same)).err == 0
    each = [op_create(b"/e%d" % n, acl=[(n + 1, b"auth", b"") for n in (n % 31, 31 + n)]) for n in range(200)]
    assert newer.one(session, multi(4, *each)).results()[-1][1] == -2
    assert b"/e0" not in newer.tree.nodes


def test_a_short_list_takes_little_room(newer: World) -> None:
    """`auth` is replaced by all identities: with long names, 100 bytes would take 75,000 on every replica."""
    session = newer.connect(1)
    for n in range(64):
        newer.auth(session, b"digest", b"%017d:%028d" % (n, n))
    mine = (31, b"auth", b"")
    assert newer.one(session, create(1, b"/x", acl=[mine])).err == 0
    assert newer.one(session, create(2, b"/y", acl=[mine, (1, b"auth", b"")])).err == -114
    assert newer.one(session, set_acl(3, b"/x", [mine, (1, b"auth", b"")], -1)).err == -114
    assert max(len(node.acl.wire) for node in newer.tree.nodes.values()) <= 4_100


def test_a_cached_acl_gives_the_same_state(newer: World) -> None:
    """A replica that has just started has an empty cache of ACLs, and must come to the same state."""
    session = newer.connect(1)
    newer.auth(session, b"digest", b"joe:hash")
    mine = [(31, b"auth", b"")]
    newer.one(session, create(1, b"/x", acl=mine))
    newer.auth(session, b"digest", b"ann:hash")
    newer.one(session, create(2, b"/y", acl=mine))
    assert [len(newer.tree.nodes[path].acl.entries) for path in (b"/x", b"/y")] == [1, 2]
