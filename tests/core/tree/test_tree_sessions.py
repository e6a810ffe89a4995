"""Sessions are created, attached and expired correctly, and a forwarded group is applied only once."""

import struct

import pytest
from tree_world import PASSWORD, World, close, create, exists, frame, get_data, read, set_data

from synod.base import Ballot, InvariantViolation
from synod.core.tree import (
    FEATURE_LEVEL,
    UnknownCommand,
    encode_auth,
    encode_awake,
    encode_batch,
    encode_create_session,
    encode_expire,
    encode_group,
    encode_silent,
    encode_slice,
)

B1, B2 = Ballot(1, 1), Ballot(2, 3)


@pytest.fixture
def world() -> World:
    world = World()
    world.open_ballot(B1)
    return world


def test_a_session_is_named_by_the_zxid_of_its_creation(world: World) -> None:
    """Session ids are unique, because no two changes have the same zxid."""
    session = world.connect(1, 5_000)
    assert session == world.tree.zxid
    assert world.sink.named("opened") == [(1, session, 1, 5_000)]
    assert world.sink.named("session_opened") == [(session, 5_000)]


def test_only_the_origin_itself_is_told_of_its_connections(world: World) -> None:
    """Connection numbers of another replica, or of an earlier start, have no meaning here."""
    world.command(encode_group(2, 1, 1, [encode_create_session(1, 5_000, PASSWORD)]))
    world.command(encode_group(1, 9, 1, [encode_create_session(1, 5_000, PASSWORD)]))
    assert world.sink.named("opened") == []
    assert len(world.sink.named("session_opened")) == 2


def test_attach_raises_the_epoch_and_moves_the_session(world: World) -> None:
    """session_moved comes first, so that the host closes the old connection before it registers the new one."""
    session = world.connect(1)
    world.sink.calls.clear()
    assert world.attach(2, session) == 2
    names = [call[0] for call in world.sink.calls]
    assert names.index("moved") < names.index("opened")
    assert world.sink.named("moved") == [(session, 2)]


def test_attach_is_refused_with_a_wrong_password_or_over_session(world: World) -> None:
    """Only a client that knows its password can resume a session, and only while the session exists."""
    session = world.connect(1)
    assert world.attach(2, session, b"x" * 16) == 0
    assert world.attach(2, 4711) == 0
    assert world.tree.sessions[session].attach_epoch == 1


def test_a_slice_of_an_older_attachment_is_refused_and_changes_nothing(world: World) -> None:
    """A write from the old connection must not take effect after the session has moved."""
    session = world.connect(1)
    old = world.slice(session, create(1, b"/late"))
    world.attach(2, session)
    before = world.tree.zxid
    world.items(old)
    assert [(r.xid, r.err) for r in world.sink.take(1)] == [(1, -118)]
    assert world.tree.zxid == before
    assert b"/late" not in world.tree.nodes


def test_a_slice_of_a_session_that_is_over_is_refused(world: World) -> None:
    """Writes that arrive after the end of their session change nothing, and are answered with SessionExpired."""
    session = world.connect(1)
    late = world.slice(session, create(1, b"/late"), create(2, b"/later"))
    world.command(encode_expire(session, 1, B1))
    before = world.tree.zxid
    world.items(late)
    assert [(r.xid, r.err) for r in world.sink.take(1)] == [(1, -112), (2, -112)]
    assert world.tree.zxid == before
    assert b"/late" not in world.tree.nodes


def test_close_deletes_the_ephemerals_with_one_zxid_and_answers(world: World) -> None:
    """Closing a session deletes its ephemerals as one change, and later requests of it are dropped."""
    session, other = world.connect(1), world.connect(2)
    world.write(session, create(1, b"/e1", flags=1), create(2, b"/p"), create(3, b"/p/e2", flags=3))
    world.read(other, exists(1, b"/e1", watch=True))
    ephemeral = world.read(other, exists(1, b"/e1")).stat()
    assert ephemeral["ephemeral_owner"] == session
    assert world.tree.ephemerals == 2
    before = world.tree.zxid
    world.items(world.slice(session, close(9), create(10, b"/never")))
    assert [(r.xid, r.err, r.zxid) for r in world.sink.take(1)] == [(9, 0, before + 1)]
    assert [r.event() for r in world.sink.take(2)] == [(2, b"/e1")]
    assert world.tree.zxid == before + 1
    assert b"/e1" not in world.tree.nodes
    assert b"/never" not in world.tree.nodes
    assert world.read(other, exists(1, b"/p")).stat()["pzxid"] == before + 1
    assert world.sink.named("ended") == [(session,)]
    assert world.tree.ephemerals == 0
    world.tree.check()


def test_an_expiry_ends_the_session(world: World) -> None:
    """An expired session loses its ephemerals, in one change."""
    session, other = world.connect(1), world.connect(2)
    world.write(session, create(1, b"/e", flags=1))
    before = world.tree.zxid
    world.command(encode_expire(session, 1, B1))
    assert session not in world.tree.sessions
    assert world.read(other, exists(1, b"/e")).err == -101
    assert world.tree.zxid == before + 1
    assert world.sink.named("ended") == [(session,)]


@pytest.mark.parametrize(("epoch", "ballot"), [(2, B1), (1, B2), (0, B1)])
def test_an_expiry_is_void_after_a_new_attachment_or_under_another_leader(
    world: World, epoch: int, ballot: Ballot
) -> None:
    """Otherwise a leader that is outdated or has missed the reconnect would expire a live client."""
    session = world.connect(1)
    world.write(session, create(1, b"/e", flags=1))
    before = world.tree.zxid
    world.command(encode_expire(session, epoch, ballot))
    assert session in world.tree.sessions
    assert world.tree.zxid == before
    assert world.sink.named("ended") == []


def test_an_expiry_proposed_before_a_new_leader_opened_is_void(world: World) -> None:
    """A former leader cannot end a session that the new leader may have heard."""
    session = world.connect(1)
    stale = encode_expire(session, 1, B1)
    world.open_ballot(B2)
    world.command(stale)
    assert session in world.tree.sessions
    world.command(encode_expire(session, 1, B2))
    assert session not in world.tree.sessions


def test_silence_is_kept_until_any_frame_or_the_leader_ends_it(world: World) -> None:
    """The next leader learns since when a session has been silent, and never from an outdated note."""
    session = world.connect(1)
    state = world.tree.sessions[session]
    world.command(encode_silent(session, 1, B1, 77))
    assert state.silent_since_ms == 77
    world.command(encode_awake(session, 1, B2))
    assert state.silent_since_ms == 77
    assert ("awake", session) not in world.sink.calls
    world.command(encode_awake(session, 1, B1))
    assert state.silent_since_ms is None
    assert ("awake", session) in world.sink.calls
    world.command(encode_silent(session, 1, B1, 78))
    world.write(session, create(1, b"/a"))
    assert state.silent_since_ms is None
    world.command(encode_silent(session, 1, B1, 79))
    world.attach(2, session)
    assert state.silent_since_ms is None
    world.command(encode_silent(session, 1, B1, 80))
    assert state.silent_since_ms is None, "it was for the previous attachment"
    world.command(encode_silent(session, 2, B2, 80))
    assert state.silent_since_ms is None, "that leader has not taken over"


def test_every_slice_touches_its_session(world: World) -> None:
    """Writes prove to the leader that the client lives."""
    session = world.connect(1)
    world.sink.calls.clear()
    world.write(session, create(1, b"/a"))
    assert world.sink.named("touched") == [(session,)]


# -- the duplicate rule --------------------------------------------------------------------------------


def test_a_repeated_group_is_skipped(world: World) -> None:
    """An origin sends groups again to a new leader if it has not seen them applied. They must not be applied twice."""
    session = world.connect(1)
    group = world.group(world.slice(session, create(1, b"/a-", flags=2)))
    world.command(group)
    world.command(group, group)
    assert [path for path in world.tree.nodes if path.startswith(b"/a-")] == [b"/a-0000000000"]
    assert len(world.sink.named("skipped")) == 2
    assert world.sink.named("applied")[-1] == world.sink.named("skipped")[0]
    assert len(world.sink.take(1)) == 1


def test_a_group_after_a_gap_is_skipped_until_its_origin_sends_again(world: World) -> None:
    """The writes of a client are applied in the order in which it sent them, also when a group was lost."""
    session = world.connect(1)
    first = world.group(world.slice(session, create(1, b"/a")))
    second = world.group(world.slice(session, create(2, b"/b")))
    world.command(second)
    assert b"/b" not in world.tree.nodes
    assert world.sink.named("skipped") == [(1, 1, world.seq)]
    world.command(first, second)
    assert b"/b" in world.tree.nodes
    assert [r.xid for r in world.sink.take(1)] == [1, 2]


def test_the_rule_of_boots(world: World) -> None:
    """No group is applied twice, or after one of a later start of its replica."""

    def outcome(boot: int, seq: int) -> str:
        world.sink.calls.clear()
        world.command(encode_group(7, boot, seq, []))
        return world.sink.calls[0][0]

    assert outcome(5, 2) == "skipped"
    assert outcome(5, 1) == "applied"
    assert outcome(5, 2) == "applied"
    assert outcome(6, 3) == "skipped"
    assert outcome(6, 1) == "applied"
    assert outcome(5, 3) == "skipped"
    assert outcome(6, 1) == "skipped"
    assert outcome(0, 1) == "skipped"
    assert world.tree.origins[7] == (6, 1)


def test_output_is_called_once_per_slice_and_never_for_skipped_groups(world: World) -> None:
    """The host answers waiting reads when `output` is called, so an additional call would answer them too early."""
    session = world.connect(1)
    world.sink.calls.clear()
    group = world.group(world.slice(session, create(1, b"/a"), create(2, b"/b")), world.slice(session, close(3)))
    world.command(group)
    world.command(group)
    assert world.sink.named("output") == [(session, 1)] * 2


# -- identities ----------------------------------------------------------------------------------------


def who(world: World, session: int) -> bytes:
    return world.read(session, frame(1, 107)).body


def test_auth_is_answered_and_remembered_until_the_next_attachment(world: World) -> None:
    """An identity belongs to the connection that proved it: the next one must prove it again."""
    session = world.connect(1)
    world.auth(session, b"digest", b"joe:hash")
    assert [(r.xid, r.err) for r in world.sink.take(1)] == [(-4, 0)]
    assert world.tree.sessions[session].identities == [(b"digest", b"joe:hash")]
    assert who(world, session) == struct.pack(">ii", 1, 6) + b"digest" + struct.pack(">i", 3) + b"joe"
    world.auth(session, b"digest", b"joe:hash")
    assert len(world.tree.sessions[session].identities) == 1
    world.attach(2, session)
    assert world.tree.sessions[session].identities == []


def test_identities_are_bounded(world: World) -> None:
    """A session has up to 64 identities; the next one is refused."""
    session = world.connect(1)
    for number in range(65):
        world.auth(session, b"digest", b"%d:h" % number)
    assert [r.err for r in world.sink.take(1)] == [0] * 64 + [-115]
    assert len(world.tree.sessions[session].identities) == 64


def test_auth_of_an_older_attachment_is_refused(world: World) -> None:
    """Credentials of a former connection give no rights to the present one."""
    session = world.connect(1)
    old = encode_auth(session, 1, -4, b"digest", b"joe:hash")
    world.attach(2, session)
    world.items(old)
    assert world.tree.sessions[session].identities == []
    assert [(r.xid, r.err) for r in world.sink.take(1)] == [(-4, -118)]


def test_an_ip_identity_is_the_origins_statement(world: World) -> None:
    """A session has the address of its present connection only, and the client gets no answer about it."""
    session = world.connect(1)
    world.sink.calls.clear()
    world.auth(session, b"ip", b"127.0.0.1")
    world.auth(session, b"ip", b"10.0.0.1")
    assert world.tree.sessions[session].identities == [(b"ip", b"10.0.0.1")]
    assert world.sink.take(1) == []


def test_ephemerals_of_a_session_can_be_listed(world: World) -> None:
    """A client can list its own ephemerals, all or below a path, in order."""
    session = world.connect(1)
    world.write(session, create(1, b"/p"), create(2, b"/p/b", flags=1), create(3, b"/p/a", flags=1))
    world.write(session, create(4, b"/x", flags=1), create(5, b"/lasting"))
    assert world.read(session, read(1, 103, b"/", None)).names() == [b"/p/a", b"/p/b", b"/x"]
    assert world.read(session, read(1, 103, b"/p", None)).names() == [b"/p/a", b"/p/b"]
    assert world.read(session, read(1, 103, b"/none", None)).names() == []


# -- the log's own rules -------------------------------------------------------------------------------


def test_slots_are_applied_in_order_without_gaps(world: World) -> None:
    """A slot that is not the next one stops the replica before anything changes."""
    slot = world.tree.slot
    for wrong in (slot, slot + 2, 0):
        with pytest.raises(InvariantViolation):
            world.tree.apply(wrong, b"", world.sink)
    world.tree.apply(slot + 1, b"", world.sink)


def test_the_no_op_changes_nothing_but_the_slot(world: World) -> None:
    """The value that fills a gap in the log is no change: zxid and cell time stay."""
    zxid, time = world.tree.zxid, world.tree.cell_time_ms
    world.tree.apply(world.tree.slot + 1, b"", world.sink)
    assert (world.tree.zxid, world.tree.cell_time_ms) == (zxid, time)


def test_cell_time_never_goes_back_and_the_wall_stamp_may(world: World) -> None:
    """Timeouts rest on cell time, which only rises; the times in a stat are the leader's wall clock."""
    session = world.connect(1)
    for cell_time_ms, wall_ms in ((500, 9_000), (400, 5_000)):
        world.seq += 1
        items = [encode_slice(session, 1, 1, create(1, b"/w%d" % wall_ms))]
        group = encode_group(1, 1, world.seq, items)
        world.apply(encode_batch(feature_level=1, cell_time_ms=cell_time_ms, wall_ms=wall_ms, commands=[group]))
    assert world.tree.cell_time_ms == 500
    assert world.read(session, exists(1, b"/w5000")).stat()["ctime"] == 5_000


@pytest.mark.parametrize(
    "batch",
    [
        b"x",
        encode_batch(feature_level=FEATURE_LEVEL + 1, cell_time_ms=0, wall_ms=0, commands=[]),
        encode_batch(feature_level=0, cell_time_ms=0, wall_ms=0, commands=[]),
        encode_batch(feature_level=1, cell_time_ms=0, wall_ms=0, commands=[b"\x63"]),
        encode_batch(feature_level=1, cell_time_ms=0, wall_ms=0, commands=[]) + b"x",
        encode_batch(feature_level=1, cell_time_ms=0, wall_ms=0, commands=[encode_group(1, 1, 1, [b"\x09\0\0\0\0"])]),
        b"\x02" + encode_batch(feature_level=1, cell_time_ms=0, wall_ms=0, commands=[])[1:],
    ],
)
def test_what_this_version_does_not_know_stops_it_before_anything_changes(world: World, batch: bytes) -> None:
    """If the replica skipped the command, its state would differ from that of its peers."""
    good = encode_group(1, 1, world.seq + 1, [encode_create_session(1, 1, PASSWORD)])
    mixed = encode_batch(feature_level=1, cell_time_ms=10**6, wall_ms=0, commands=[good, b"\x63"])
    slot, zxid, time = world.tree.slot, world.tree.zxid, world.tree.cell_time_ms
    for one in (batch, mixed):
        with pytest.raises(UnknownCommand):
            world.tree.apply(slot + 1, one, world.sink)
    assert (world.tree.slot, world.tree.zxid, world.tree.cell_time_ms) == (slot, zxid, time)
    assert world.sink.named("opened") == []


def test_read_your_writes(world: World) -> None:
    """A client reads its own last write, and never an older cached reply."""
    session = world.connect(1)
    world.write(session, create(1, b"/a", b"1"))
    for value in (b"2", b"3"):
        assert world.one(session, set_data(2, b"/a", value)).err == 0
        assert world.read(session, get_data(3, b"/a")).field() == value
