"""Read-only sessions, which one replica holds and its cell does not know: `replica/_read_only`."""

from dataclasses import replace
from typing import Any

import pytest
from replica_driven import CELL, FIRST, Driven, batch, hello

from synod.base import MILLISECOND, SECOND, Member
from synod.core.paxos import Accept, Heartbeat, HeartbeatAck, ReadAsk, ReadGrant, TakeOver
from synod.core.replica import ReplicaOptions
from synod.wire import (
    ACL,
    ERR_AUTH_FAILED,
    ERR_NO_AUTH,
    ERR_NOT_READ_ONLY,
    ERR_TOO_OLD,
    ERR_UNIMPLEMENTED,
    EVENT_DATA_CHANGED,
    OP_AUTH,
    OP_CLOSE_SESSION,
    OP_EXTENSION,
    OP_GET_DATA,
    OP_PING,
    READ_ONLY_ALWAYS,
    READ_ONLY_IF_NEEDED,
    TAG_MAX_AGE,
    TAG_SEQUENCER,
    WATCH_PERSISTENT,
    XID_AUTH,
    XID_NOTIFICATION,
    XID_PING,
    AddWatch,
    AuthRequest,
    ConnectRequest,
    Create,
    Envelope,
    Exists,
    FrameSplitter,
    GetData,
    Multi,
    Reconfig,
    SetData,
    Sync,
    decode_connect_response,
    decode_reply,
    encode_connect_request,
    encode_request,
    frame,
    framed,
    pack_long,
    take_data,
)

SESSION_FIRST = 1 << 62
WRITER, READER = 1, 2
PING = frame(XID_PING, OP_PING)


class Site(Driven):
    """A replica that can be cut off from its cell, with a client that writes and one that only reads."""

    is_cut = False

    def _vote(self, message: object) -> None:
        if not self.is_cut:
            super()._vote(message)

    def begin(self, conn: int, mode: int, *, session: int = 0, zxid: int = 0, timeout_ms: int = 4_000) -> None:
        """Connect a client that asks for a session of this kind."""
        self.output[conn] = b""
        self.replica.client_opened(conn, self.now, "10.0.0.9")
        asked = ConnectRequest(zxid, timeout_ms, session, bytes(16), mode)
        self.say(conn, framed(encode_connect_request(asked)))

    def greeting(self, conn: int) -> Any:
        """The answer to a connect request."""
        (body,) = FrameSplitter().feed(self.output.pop(conn))
        self.output[conn] = b""
        return decode_connect_response(body)

    def ask(self, conn: int, *requests: bytes) -> list[Any]:
        """Send requests; returns what has come since the last call, as (xid, error, reader)."""
        self.say(conn, b"".join(requests))
        self.wait(20 * MILLISECOND)
        bodies = FrameSplitter().feed(self.output[conn])
        self.output[conn] = b""
        return [(header.xid, header.err, reader) for header, reader in map(decode_reply, bodies)]


def site(options: ReplicaOptions | None = None) -> Site:
    """A replica with one znode, `/flag`, and a client that reads only."""
    made = Site(options=options)
    made.lead()
    made.begin(WRITER, 0)
    made.wait(SECOND)
    made.greeting(WRITER)
    assert made.ask(WRITER, encode_request(1, Create("/flag", b"on")))[0][:2] == (1, 0)
    made.begin(READER, READ_ONLY_ALWAYS)
    return made


def read(made: Site, path: str = "/flag", conn: int = READER) -> bytes | int:
    """The value that a client reads, or the error."""
    ((_, err, reader),) = made.ask(conn, encode_request(7, GetData(path, watch=False)))
    return err or take_data(reader)[0]


def bounded(max_age_ms: int, xid: int = 7) -> bytes:
    record = GetData("/flag", watch=False).encode()
    return frame(xid, OP_EXTENSION, Envelope(OP_GET_DATA, record, ((TAG_MAX_AGE, pack_long(max_age_ms)),)).encode())


def test_a_client_that_only_reads_costs_the_log_nothing_and_reads_on_while_cut_off() -> None:
    """It has its session at once, and a cut is no event for it."""
    made = site()
    slot = made.replica.tree.slot
    greeting = made.greeting(READER)
    assert greeting.session_id >= SESSION_FIRST
    assert greeting.read_only == READ_ONLY_ALWAYS
    assert greeting.session_id not in made.replica.tree.sessions
    assert read(made) == b"on"
    made.is_cut = True
    for _ in range(60):
        assert made.ask(READER, PING)[0][:2] == (XID_PING, 0)
        assert read(made) == b"on"
        made.wait(SECOND)
    assert made.replica.tree.slot == slot
    assert made.hung_up == [WRITER]


def test_the_answer_to_a_ping_says_how_old_the_state_is() -> None:
    """A second and a round trip while a leader answers; then it grows."""
    made = site()
    made.greeting(READER)
    made.wait(3 * SECOND)
    young = made.ask(READER, PING)[0][2].take_long()
    assert 0 <= young <= 1_300
    made.is_cut = True
    for _ in range(10):
        made.wait(SECOND)
        made.ask(READER, PING)
    assert 10_000 <= made.ask(READER, PING)[0][2].take_long() <= 12_000


def test_a_watch_fires() -> None:
    """The session gets the events of the state as any other."""
    made = site()
    made.greeting(READER)
    made.ask(READER, encode_request(1, GetData("/flag", watch=True)))
    made.ask(WRITER, encode_request(2, SetData("/flag", b"off", -1)))
    ((xid, _, reader),) = made.ask(READER)
    assert (xid, reader.take_int()) == (XID_NOTIFICATION, EVENT_DATA_CHANGED)


def tell_many(made: Site, first: int) -> None:
    """Have many clients, this one among them, follow a znode, and begin to tell them of a large transaction."""
    follow = encode_request(1, AddWatch("/flag", WATCH_PERSISTENT))
    made.say(first, follow)
    for conn in range(10, 50):
        made.begin(conn, READ_ONLY_ALWAYS)
        made.say(conn, follow)
    made.replica.client_data(WRITER, encode_request(2, Multi((SetData("/flag", b"", -1),) * 1_000)), made.now)
    while made.replica.tree.watches.audience is None:
        made.drain(1)
    made.output.clear()


def test_a_ping_shows_no_change_of_which_the_client_is_still_told() -> None:
    """A client that has seen its zxid, and loses the connection then, would miss the events that were to come."""
    made = site()
    made.greeting(READER)
    tell_many(made, READER)
    made.replica.client_data(READER, PING, made.now)
    made.drain()
    headers = [decode_reply(body)[0] for body in FrameSplitter().feed(made.output[READER])]
    assert [header.zxid for header in headers if header.xid == XID_PING] == [0]
    assert headers[-1].xid == XID_NOTIFICATION


def test_a_reconfig_is_answered_after_the_events_of_earlier_changes() -> None:
    """As with the ping: its answer has the zxid of the state."""
    made = site(ReplicaOptions(reconfig=True))
    operator = 3
    made.begin(operator, 0)
    made.wait(SECOND)
    made.greeting(operator)
    tell_many(made, operator)
    made.replica.client_data(operator, encode_request(2, Reconfig(leaving="3")), made.now)
    made.drain()
    xids = [decode_reply(body)[0].xid for body in FrameSplitter().feed(made.output[operator])]
    assert xids[0] == XID_NOTIFICATION
    assert xids.index(2) == len(xids) - 1


def test_an_event_after_a_login_has_no_zxid() -> None:
    """The client may still be told of other changes, and would miss them if it lost its connection then."""
    made = site()
    made.greeting(READER)
    ann = frame(XID_AUTH, 100, AuthRequest("digest", b"ann:secret").encode())
    made.ask(READER, encode_request(1, Exists("/private", watch=True)))
    made.ask(WRITER, ann, encode_request(2, Create("/private", b"x", (ACL(31, "auth", ""),))))
    made.say(READER, ann)
    headers = [decode_reply(body)[0] for body in FrameSplitter().feed(made.output[READER])]
    assert [(header.xid, header.zxid) for header in headers] == [(XID_NOTIFICATION, -1), (XID_AUTH, 0)]


def test_a_write_is_refused_at_once_and_so_is_a_sync_without_a_leader() -> None:
    """In order with the other answers."""
    made = site()
    made.greeting(READER)
    requests = (SetData("/flag", b"off", -1), GetData("/flag", watch=False), Sync("/"))
    answers = made.ask(READER, *(encode_request(xid, request) for xid, request in enumerate(requests, 1)))
    assert [answer[:2] for answer in answers] == [(1, ERR_NOT_READ_ONLY), (2, 0), (3, 0)]
    made.is_cut = True
    made.wait(3 * SECOND)
    assert made.ask(READER, encode_request(4, Sync("/")))[0][:2] == (4, ERR_NOT_READ_ONLY)


def test_a_sync_that_waits_for_a_leader_is_refused_when_that_is_gone() -> None:
    """The cut is noticed an election timeout later, and the request must not wait for its end."""
    made = site()
    made.greeting(READER)
    made.is_cut = True
    assert (
        made.ask(READER, encode_request(1, Sync("/")), bounded(0, 2), encode_request(3, GetData("/flag", False))) == []
    )
    made.wait(3 * SECOND)
    assert [answer[:2] for answer in made.ask(READER)] == [(1, ERR_NOT_READ_ONLY), (2, ERR_TOO_OLD), (3, 0)]


def test_a_read_names_the_greatest_age_that_it_accepts() -> None:
    """Without a leader an older state gives an error with its age; with one the read waits for the leader."""
    made = site()
    made.greeting(READER)
    assert made.ask(READER, bounded(0))[0][:2] == (7, 0)
    made.is_cut = True
    for _ in range(10):
        made.wait(SECOND)
        made.ask(READER, PING)
    assert made.ask(READER, bounded(60_000))[0][:2] == (7, 0)
    ((_, err, reader),) = made.ask(READER, bounded(5_000))
    assert err == ERR_TOO_OLD
    assert 10_000 <= reader.take_long() <= 12_000


def test_an_option_that_must_be_understood_and_is_not_refuses_the_request() -> None:
    """The caller relies on it."""
    made = site()
    made.greeting(READER)
    for conn in (READER, WRITER):
        envelope = Envelope(OP_GET_DATA, GetData("/flag", False).encode(), ((TAG_SEQUENCER, b"/lock"),))
        assert made.ask(conn, frame(5, OP_EXTENSION, envelope.encode()))[0][:2] == (5, ERR_UNIMPLEMENTED)


def test_a_client_of_zookeeper_reads_on_in_a_read_only_session() -> None:
    """It loses its session of the cell, and with it the belief in its locks; when the link is back it can write."""
    made = site()
    third = 3
    made.begin(third, READ_ONLY_IF_NEEDED)
    made.wait(SECOND)
    greeting = made.greeting(third)
    assert greeting.session_id < SESSION_FIRST
    assert greeting.read_only == 0
    made.is_cut = True
    made.wait(5 * SECOND)
    assert third in made.hung_up
    made.begin(4, READ_ONLY_IF_NEEDED, session=greeting.session_id)
    assert made.greeting(4).session_id == 0, "the session of the cell is over for this client"
    made.begin(5, READ_ONLY_IF_NEEDED)
    local = made.greeting(5)
    assert local.session_id >= SESSION_FIRST
    assert local.read_only == READ_ONLY_IF_NEEDED
    assert read(made, conn=5) == b"on"
    made.is_cut = False
    made.take(2, TakeOver(made.replica.paxos.ballot))
    made.wait(3 * SECOND)
    assert 5 in made.hung_up
    made.begin(6, READ_ONLY_IF_NEEDED, session=local.session_id)
    assert made.greeting(6).session_id == 0
    made.begin(7, READ_ONLY_IF_NEEDED)
    made.wait(SECOND)
    assert 0 < made.greeting(7).session_id < SESSION_FIRST


def test_a_client_that_wants_a_session_of_the_cell_gets_no_other() -> None:
    """An ordinary client waits for a leader, and is disconnected."""
    made = site()
    made.is_cut = True
    made.wait(5 * SECOND)
    made.begin(3, 0)
    made.wait(5 * SECOND)
    assert made.output[3] == b""
    assert 3 in made.hung_up


def test_permissions_hold_in_a_read_only_session() -> None:
    """Those of the last state; the client proves who it is to this replica alone."""
    made = site()
    made.greeting(READER)
    ann = AuthRequest("digest", b"ann:secret")
    made.ask(WRITER, frame(XID_AUTH, 100, ann.encode()))
    made.ask(WRITER, encode_request(2, Create("/private", b"x", (ACL(31, "auth", ""),))))
    made.ask(WRITER, encode_request(3, Create("/near", b"y", (ACL(31, "ip", "10.0.0.9"),))))
    made.is_cut = True
    made.wait(3 * SECOND)
    assert read(made, "/private") == ERR_NO_AUTH
    assert read(made, "/near") == b"y"
    assert made.ask(READER, frame(XID_AUTH, 100, ann.encode()))[0][:2] == (XID_AUTH, 0)
    assert read(made, "/private") == b"x"


def test_a_client_that_ends_its_session_or_falls_silent_is_disconnected() -> None:
    """Nothing is left of it."""
    made = site()
    made.greeting(READER)
    assert made.ask(READER, frame(1, OP_CLOSE_SESSION))[0][:2] == (1, 0)
    assert made.hung_up == [READER]
    made.begin(3, READ_ONLY_ALWAYS)
    made.wait(6 * SECOND)
    assert 3 in made.hung_up
    for conn in (READER, 3):
        made.replica.client_closed(conn, made.now)
    assert not made.replica.frontend.read_only_sessions.local
    assert not made.replica.tree.visitors


def test_the_end_of_a_session_waits_for_the_reads_before_it_and_for_no_leader() -> None:
    """A client whose answers are delayed gets the same ones, in the order of its requests."""
    made = site()
    made.greeting(READER)
    made.is_cut = True
    made.replica.client_flow(READER, True, made.now)
    assert made.ask(READER, encode_request(1, GetData("/flag")), bounded(0, xid=2), frame(3, OP_CLOSE_SESSION)) == []
    assert READER not in made.hung_up
    made.replica.client_flow(READER, False, made.now)
    assert [(xid, err) for xid, err, _ in made.ask(READER)] == [(1, 0), (2, ERR_TOO_OLD), (3, 0)]
    assert READER in made.hung_up


def test_a_slow_reader_stays_while_its_pings_are_unread_and_then_has_its_whole_timeout() -> None:
    """It asks faster than it takes the answers, so it waits in its socket. Only the time after that is silence."""
    made = site(ReplicaOptions(outstanding_requests_max=4))
    made.greeting(READER)
    made.replica.client_flow(READER, True, made.now)
    assert made.ask(READER, *[encode_request(7, GetData("/flag"))] * 8) == []
    for _ in range(8):
        made.wait(SECOND)
        made.replica.client_flow(READER, True, made.now)  # it has taken some bytes
    assert READER not in made.hung_up
    made.replica.client_flow(READER, False, made.now)
    made.wait(3_900 * MILLISECOND)
    assert len(FrameSplitter().feed(made.output[READER])) == 8
    assert READER not in made.hung_up
    made.wait(2 * SECOND)
    assert READER in made.hung_up


def test_a_socket_is_read_again_when_a_cut_fails_the_requests_that_filled_its_limit() -> None:
    """No request is left in the buffer, and no slot is applied that would make the replica look at the connection."""
    made = site(ReplicaOptions(outstanding_requests_max=4))
    made.greeting(READER)
    made.is_cut = True
    made.replica.client_flow(READER, True, made.now)
    made.ask(READER, *[encode_request(7, GetData("/flag"))] * 4, *[bounded(0)] * 4)
    made.replica.client_flow(READER, False, made.now)
    made.wait(3_500 * MILLISECOND)
    assert len(FrameSplitter().feed(made.output[READER])) == 8
    assert not made.replica.frontend.connections[READER].paused
    made.wait(5 * SECOND)
    assert READER in made.hung_up


def test_a_replica_that_was_never_up_to_date_serves_no_client() -> None:
    """A wiped disk, or one whose cell has not voted yet, has nothing to show."""

    class Blank(Site):
        is_veteran = False

    made = Blank()
    made.begin(READER, READ_ONLY_ALWAYS)
    made.wait(SECOND)
    assert made.hung_up == [READER]
    assert made.output[READER] == b""


def test_a_state_that_is_too_old_is_not_read() -> None:
    """Permissions may have been taken away meanwhile."""
    made = site(ReplicaOptions(stale_max=30 * SECOND))
    made.greeting(READER)
    made.is_cut = True
    cut_at = made.now
    while READER not in made.hung_up:
        made.ask(READER, PING)
        made.wait(SECOND)
    assert 28 * SECOND <= made.now - cut_at <= 32 * SECOND
    made.begin(3, READ_ONLY_ALWAYS)
    assert 3 in made.hung_up


def test_a_voter_that_was_not_read_for_long_reads_on_when_it_is_cut_off() -> None:
    """Its state is not too old only because no read has asked the leader."""
    made = Site(options=ReplicaOptions(stale_max=20 * SECOND))
    made.lead()
    made.wait(25 * SECOND)
    made.is_cut = True
    made.wait(5 * SECOND)
    made.begin(READER, READ_ONLY_IF_NEEDED)
    assert made.hung_up == []
    assert made.greeting(READER).session_id >= SESSION_FIRST


def test_reads_go_on_while_the_replica_fetches_what_it_has_missed() -> None:
    """Catching up may take minutes. A read with a maximum age must not delay later reads until then."""
    made = Site()
    made.meet(hello(2), hello(3))

    def follow(micros: int, mark: int) -> None:
        for _ in range(micros // (100 * MILLISECOND)):
            sent = made.take(2, Heartbeat(FIRST, mark, 1, quorum_connected=True, read_only=False))
            for _, message in sent + made.wait(100 * MILLISECOND):
                if isinstance(message, ReadAsk):
                    made.take(2, ReadGrant(message.id, mark))

    made.take(3, HeartbeatAck(FIRST, 1, 0, accepts=True))  # whatever it says, it welcomes this replica
    follow(SECOND, 0)
    made.begin(READER, READ_ONLY_ALWAYS, timeout_ms=60_000)
    made.greeting(READER)
    follow(SECOND, 0)
    follow(SECOND // 2, 1_000_000)
    assert made.ask(READER, bounded(0, xid=1), encode_request(2, Exists("/", watch=False))) == []
    follow(3 * SECOND, 1_000_000)
    assert made.replica.can_read
    assert [answer[:2] for answer in made.ask(READER)] == [(1, ERR_TOO_OLD), (2, 0)]


class Observer(Site):
    """An observer that follows replica 2."""

    cell = replace(CELL, members=(*CELL.members, Member(4, "127.0.0.1:4", role="observer")))
    wall_ms = 1_700_000_000_000

    def __init__(self) -> None:
        super().__init__(id_=4)
        self.meet(*(replace(hello(peer), configuration=self.cell.digest()) for peer in (1, 2, 3)))
        self.follow(SECOND)

    def follow(self, micros: int, *, is_heard: bool = True) -> None:
        """Hand in the heartbeats of an idle leader, and its answers if it hears this replica."""
        for _ in range(micros // (100 * MILLISECOND)):
            sent = self.take(2, Heartbeat(FIRST, 0, 1, quorum_connected=True, read_only=False))
            for _, message in sent + self.wait(100 * MILLISECOND):
                if is_heard and isinstance(message, ReadAsk):
                    self.take(2, ReadGrant(message.id, 0))


def test_reads_go_on_while_the_replica_hears_its_leader_and_gets_no_answer() -> None:
    """A read with a maximum age is refused after an outage, and no longer delays the reads behind it."""
    made = Observer()
    made.begin(READER, READ_ONLY_ALWAYS, timeout_ms=60_000)
    made.greeting(READER)
    made.follow(SECOND // 2, is_heard=False)
    assert made.ask(READER, bounded(0, xid=1), encode_request(2, Exists("/", watch=False))) == []
    made.follow(4 * SECOND, is_heard=False)
    assert made.replica.can_read
    assert [answer[:2] for answer in made.ask(READER)] == [(1, ERR_TOO_OLD), (2, 0)]


def test_an_observer_has_its_last_slot_after_a_restart_without_a_leader() -> None:
    """Its clients have seen that slot. No later entry takes the chosen mark to the disk, so it needs its own write."""
    made = Observer()
    made.take(2, Accept(FIRST, 1, 0, 1, batch()))
    made.take(2, Heartbeat(FIRST, 1, 1, quorum_connected=True, read_only=False))
    assert made.replica.tree.slot == 1
    made.wait(SECOND)
    made.start()
    assert made.replica.tree.slot == 1


def test_a_read_only_session_has_no_more_identities_than_another() -> None:
    """Each check of an access list searches them."""
    made = site()
    made.greeting(READER)
    proofs = [frame(XID_AUTH, OP_AUTH, AuthRequest("digest", b"u%d:p" % n).encode()) for n in range(64)]
    assert [err for _, err, _ in made.ask(READER, *proofs)] == [0] * 63 + [ERR_AUTH_FAILED]


@pytest.mark.parametrize("length", [0, 1 << 30])
def test_garbage_ends_the_connection(length: int) -> None:
    """As in any other session."""
    made = site()
    made.greeting(READER)
    made.say(READER, length.to_bytes(4, "big") + bytes(12))
    assert made.hung_up == [READER]
