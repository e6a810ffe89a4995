"""Which requests a replica answers at once, delays or refuses. No limit may stop the service of a connection."""

import struct

import pytest
from replica_driven import Driven, batch, entries, hello

from core.replica.replica_requests import PING, answers, create, get, put
from synod.base import SECOND, Ballot
from synod.core.paxos import Accept, Heartbeat
from synod.core.replica import Forward, ReplicaOptions, SessionHeartbeat, SessionHeartbeatAck, encode_message
from synod.core.replica._connection_table import HELD_PARTS_MAX
from synod.core.replica._login import USER_BYTES_MAX
from synod.core.replica._outbox import Outbox
from synod.wire import (
    ACL,
    CREATE_EPHEMERAL,
    ERR_AUTH_FAILED,
    ERR_NOT_READ_ONLY,
    OP_ADD_WATCH,
    OP_AUTH,
    OP_CLOSE_SESSION,
    OP_EXISTS,
    OP_GET_ALL_CHILDREN_NUMBER,
    OP_GET_CHILDREN,
    OP_GET_EPHEMERALS,
    OP_MULTI_READ,
    OP_SET_WATCHES,
    PERM_READ,
    PERM_WRITE,
    XID_AUTH,
    XID_PING,
    AuthRequest,
    Check,
    ConnectRequest,
    Create,
    GetACL,
    GetData,
    Multi,
    MultiRead,
    Reconfig,
    SetACL,
    SetData,
    decode_connect_response,
    encode_connect_request,
    encode_request,
    framed,
)

LARGE = 1_000_000


def children(xid: int, path: bytes) -> bytes:
    """A request for the names of a znode's children."""
    return framed(struct.pack(">iii", xid, OP_GET_CHILDREN, len(path)) + path + b"\0")


def add_watch(xid: int, path: bytes) -> bytes:
    """A request for a lasting watch on everything below a znode."""
    return framed(struct.pack(">iii", xid, OP_ADD_WATCH, len(path)) + path + struct.pack(">i", 1))


def serving(**options: object) -> Driven:
    """A replica that leads, with a client."""
    driven = Driven(options=ReplicaOptions(**options))
    driven.lead()
    driven.connect(1)
    driven.output.clear()
    return driven


def follow(driven: Driven, *, read_only: bool) -> None:
    """Have replica 3 lead."""
    beat = Heartbeat(Ballot(9, 3), 0, 1, quorum_connected=True, read_only=read_only)
    for _, message in driven.take(3, beat) + driven.wait(SECOND // 10):
        if isinstance(message, SessionHeartbeat):
            driven.take(3, SessionHeartbeatAck(message.round, ()))


@pytest.mark.parametrize("reads", ["linearizable", "sequential"])
def test_more_reads_than_may_wait_are_all_answered(reads: str) -> None:
    """The limit counts waiting requests: an answered one makes room, and the socket is read again."""
    driven = serving(reads=reads, outstanding_requests_max=10)
    driven.say(1, b"".join(map(get, range(1, 101))) + PING)
    driven.wait(SECOND)
    assert [xid for xid, _, _ in answers(driven)] == [*range(1, 101), XID_PING]
    assert not driven.replica.frontend.connections[1].paused


def test_a_socket_is_read_again_after_a_reconfig_that_held_up_reads() -> None:
    """The last read reaches the limit, and no byte follows it. An unread socket would keep the session of a dead client."""
    driven = serving(reads="sequential", reconfig=True, outstanding_requests_max=10)
    driven.say(1, encode_request(1, Reconfig(leaving="3")) + b"".join(map(get, range(2, 11))))
    assert [xid for xid, _, _ in answers(driven)] == [*range(1, 11)]
    driven.wait(7 * SECOND)
    assert not driven.replica.tree.sessions


def test_more_writes_than_may_wait_are_all_refused_while_the_cell_is_read_only() -> None:
    """A refused write does not wait either."""
    driven = serving(outstanding_requests_max=10)
    follow(driven, read_only=True)
    driven.say(1, b"".join(map(put, range(1, 101))))
    assert [(xid, err) for xid, err, _ in answers(driven)] == [(xid, ERR_NOT_READ_ONLY) for xid in range(1, 101)]
    assert not driven.replica.frontend.connections[1].paused


@pytest.mark.parametrize("before", [False, True])
def test_a_replica_whose_outbox_is_full_refuses_writes_when_the_cell_is_read_only(*, before: bool) -> None:
    """The outbox does not empty: a client that waited for that would lose its session."""
    driven = serving(outbox_bytes_max=100_000)
    driven.connect(2)
    driven.output.clear()
    follow(driven, read_only=False)
    driven.say(1, put(1, 200_000))
    assert driven.replica.frontend.overloaded
    if before:
        driven.say(2, put(7) + PING)
        assert not answers(driven, 2)
    follow(driven, read_only=True)
    if not before:
        driven.say(2, put(7) + PING)
    for _ in range(5):
        follow(driven, read_only=True)
    assert [(xid, err) for xid, err, _ in answers(driven, 2)] == [(7, ERR_NOT_READ_ONLY), (XID_PING, 0)]


def test_credentials_are_never_called_bad_because_nothing_can_be_written() -> None:
    """Clients end their session upon that error, so the connection is closed instead."""
    driven = serving()
    follow(driven, read_only=True)
    secret = b"user:secret"
    request = struct.pack(">iiii", XID_AUTH, OP_AUTH, 0, 6) + b"digest" + struct.pack(">i", len(secret)) + secret
    driven.replica.client_data(1, framed(request), driven.now)
    ready = driven.replica.ready()
    assert [conn for conn, _ in ready.client_closes] == [1]
    assert not ready.client_output


@pytest.mark.parametrize("reads", ["linearizable", "sequential"])
def test_large_answers_come_in_portions(reads: str) -> None:
    """Between two portions the host sees whether the client reads, and no answer is made before its portion."""
    driven = serving(reads=reads)
    driven.say(1, create(1, b"/large", LARGE))
    answers(driven)
    driven.say(1, b"".join(get(xid, b"/large") for xid in range(1, 41)))
    assert [xid for xid, _, _ in answers(driven)] == [*range(1, 41)]
    assert driven.largest < 6 * LARGE
    assert driven.held < 6 * LARGE


def test_a_write_waits_for_large_answers_before_it() -> None:
    """These reads see the state before the write.

    Answered all at once, they would close the connection of a fast reader.
    """
    driven = serving()
    driven.say(1, create(1, b"/large", LARGE))
    answers(driven)
    driven.say(1, b"".join(get(xid, b"/large") for xid in range(1, 41)) + put(41) + get(42))
    assert [xid for xid, _, _ in answers(driven)] == [*range(1, 43)]
    assert driven.largest < 6 * LARGE


def test_a_write_waits_for_all_large_answers_before_it() -> None:
    """This includes the answers to earlier rounds of reads."""
    driven = serving()
    driven.say(1, create(1, b"/large", LARGE))
    answers(driven)
    for first in (1, 21):
        driven.replica.client_data(1, b"".join(get(xid, b"/large") for xid in range(first, first + 20)), driven.now)
        driven.replica.ready()  # later requests wait for another round
    driven.replica.client_flow(1, True, driven.now)
    driven.say(1, get(41) + put(42))
    driven.replica.client_flow(1, False, driven.now)
    driven.drain()
    driven.wait(SECOND)
    assert [xid for xid, _, _ in answers(driven)] == [*range(1, 43)]
    assert driven.largest < 6 * LARGE


@pytest.mark.parametrize("reads", ["linearizable", "sequential"])
@pytest.mark.parametrize("lists", [False, True])
def test_reads_between_writes_are_answered_in_portions(reads: str, *, lists: bool) -> None:
    """Each read sees the state before the next write, although all writes are applied in one batch."""
    driven = serving(reads=reads)
    size = 100 if lists else LARGE // 10
    setup = create(1, b"/large", size) + b"".join(create(n, b"/large/%0100d" % n, 0) for n in range(lists * 1_000))
    driven.say(1, setup + create(2, b"/x", 0))
    answers(driven)
    driven.largest = 0
    read = children if lists else get
    driven.say(1, b"".join(read(xid, b"/large") if xid % 5 else put(xid, 0, b"/x") for xid in range(401)))
    assert [xid for xid, _, _ in answers(driven)] == [*range(401)]
    assert driven.largest < 6 * LARGE


def test_reads_that_take_long_are_not_all_made_at_once_before_writes() -> None:
    """Counting the znodes of a tree is work, however short the answer is."""
    driven = serving()
    driven.say(1, create(1, b"/x", 0) + b"".join(create(n, b"/x/%d" % n, 0) for n in range(1_000)))
    answers(driven)
    driven.largest = 0
    count = [framed(struct.pack(">iii", xid, OP_GET_ALL_CHILDREN_NUMBER, 1) + b"/") for xid in range(500)]
    driven.say(1, b"".join(request if xid % 5 else put(xid, 0, b"/x/1") for xid, request in enumerate(count)))
    assert [xid for xid, _, _ in answers(driven)] == [*range(500)]
    assert driven.largest < 100 * 24, "bytes of so many answers in one turn"


def test_reads_of_a_value_that_is_written_just_before_come_in_portions() -> None:
    """The size of the answers is not known when the requests come."""
    driven = serving()
    driven.say(1, create(1, b"/large", 0))
    answers(driven)
    driven.largest = 0
    driven.say(1, put(1, LARGE, b"/large") + b"".join(get(xid, b"/large") for xid in range(2, 101)) + put(101))
    assert [xid for xid, _, _ in answers(driven)] == [*range(1, 102)]
    assert driven.largest < 6 * LARGE


def test_the_last_answers_come_before_the_end_of_the_connection() -> None:
    """This also holds if they come in portions to a client that reads slowly."""
    driven = serving()
    driven.say(1, create(1, b"/large", LARGE))
    answers(driven)
    end = framed(struct.pack(">ii", 41, OP_CLOSE_SESSION))
    driven.replica.client_data(1, b"".join(get(xid, b"/large") for xid in range(1, 41)) + end, driven.now)
    got = []
    for _ in range(100):
        driven.replica.client_flow(1, True, driven.now)
        driven.drain()
        assert 1 not in driven.hung_up or len(got) + len(answers(driven)) == 41
        driven.replica.client_flow(1, False, driven.now)
        driven.drain(1)
        got += answers(driven)
        if 1 in driven.hung_up:
            break
    assert [xid for xid, _, _ in got] == [*range(1, 42)]
    assert 1 in driven.hung_up


def test_a_client_that_takes_nothing_costs_a_bounded_memory() -> None:
    """Watch events behind answers that wait are held in memory, and their number is limited."""
    driven = serving()
    driven.say(1, create(1, b"/large", LARGE) + add_watch(2, b"/"))
    driven.connect(2)
    driven.replica.client_flow(1, True, driven.now)
    driven.say(1, b"".join(get(xid, b"/large") for xid in range(3, 43)) + put(43))
    waiting = driven.replica.frontend.connections[1]
    for _ in range(HELD_PARTS_MAX // 1_000 + 1):
        driven.say(2, put(1) * 1_000)
        assert len(waiting.out) <= HELD_PARTS_MAX + 2_000
    assert 1 in driven.hung_up


def test_watch_events_for_a_client_do_not_show_that_it_lives() -> None:
    """The client's machine lost its power in the middle of a frame: its session and its lock must end."""
    driven = serving()
    driven.say(1, add_watch(1, b"/"))
    (session,) = driven.replica.tree.sessions
    driven.connect(2)
    driven.say(1, put(2, 5_000)[:3_000])
    for second in range(20):
        driven.wait(SECOND)
        driven.say(2, put(second + 1) + PING)
    assert session not in driven.replica.tree.sessions
    assert len(driven.replica.tree.sessions) == 1


def test_one_event_long_after_the_last_answer_prolongs_nothing() -> None:
    """Answers from before the client died say nothing about its life since then."""
    ends = []
    for event in (False, True):
        driven = serving()
        driven.connect(2, 60_000)
        driven.say(1, add_watch(1, b"/") + get(2))
        session = driven.replica.frontend.connections[1].session
        driven.say(1, put(3, 5_000)[:3_000])
        driven.wait(39 * SECOND // 10)
        if event:
            driven.say(2, put(1))
        while session in driven.replica.tree.sessions:
            driven.wait(SECOND // 10)
        ends.append(driven.now)
    assert ends[1] - ends[0] < SECOND


def test_writes_push_no_more_into_a_full_socket_than_fits() -> None:
    """Each write is answered together with the reads before it, and the client reads more slowly than it asks."""
    driven = serving()
    driven.say(1, create(1, b"/large", LARGE))
    answers(driven)
    driven.replica.client_flow(1, True, driven.now)
    for first in range(0, 80, 8):
        driven.say(1, b"".join(get(xid, b"/large") for xid in range(first, first + 7)) + put(first + 7))
    assert len(driven.output.get(1, b"")) < 12 * LARGE
    for _ in range(40):
        driven.replica.client_flow(1, False, driven.now)
        driven.drain()
    assert [xid for xid, _, _ in answers(driven)] == [*range(80)]


def test_a_client_lives_while_its_pings_wait_behind_its_requests() -> None:
    """The replica answers its requests all the time, and has not reached the pings yet."""
    driven = serving()
    (session,) = driven.replica.tree.sessions
    driven.say(1, create(1, b"/large", LARGE))
    answers(driven)
    driven.replica.client_data(1, b"".join(get(xid, b"/large") for xid in range(1, 101)) + put(101) + PING, driven.now)
    began = driven.now
    for _ in range(500):
        driven.now += SECOND // 5
        driven.replica.tick(driven.now, 0)
        driven.drain(1)
        assert session in driven.replica.tree.sessions
        if 101 in {xid for xid, _, _ in answers(driven)}:
            break
    assert driven.now - began > 4 * SECOND, "it took longer than the session's timeout"
    assert driven.now - began < 90 * SECOND


def test_a_client_lives_while_its_writes_are_applied_in_parts() -> None:
    """Its replica has many watchers to tell, and reads no more of its socket. The leader has applied the writes long ago."""
    driven = serving(outstanding_requests_max=1_000)
    (session,) = driven.replica.tree.sessions
    for conn in range(2, 202):
        driven.connect(conn, 60_000)
        driven.say(conn, add_watch(1, b"/"))
    leader, slot = Ballot(9, 3), driven.replica.tree.slot + 1
    follow(driven, read_only=False)
    driven.replica.client_data(1, b"".join(put(xid) for xid in range(1, 3_001)) + PING, driven.now)
    (forward,) = (message for _, message in driven.drain() if isinstance(message, Forward))
    driven.take(3, Accept(leader, slot, slot - 1, 1, batch(*forward.groups)))
    began = touched_at = driven.now
    while driven.replica.tree.slot < slot:
        driven.now += SECOND // 4
        driven.replica.tick(driven.now, 0)
        for _, message in driven.take(3, Heartbeat(leader, slot, 1, quorum_connected=True, read_only=False), turns=1):
            if isinstance(message, SessionHeartbeat):
                driven.replica.step(3, encode_message(SessionHeartbeatAck(message.round, ())), driven.now)
                touched_at = driven.now if session in message.sessions else touched_at
        assert driven.now - touched_at < SECOND
    assert driven.now - began > 4 * SECOND, "it took longer than the session's timeout"
    assert not driven.hung_up


@pytest.mark.parametrize("takes_answers", [True, False])
def test_a_client_lives_while_its_writes_wait_behind_those_of_another(takes_answers: bool) -> None:
    """Its replica applies slowly, and reads no more of its socket. A client that takes no answers counts as silent."""
    driven = serving(outstanding_requests_max=3_000)
    (session,) = driven.replica.tree.sessions
    for conn in range(2, 202):
        driven.connect(conn, 60_000)
        driven.say(conn, add_watch(1, b"/"))
    leader, slot = Ballot(9, 3), driven.replica.tree.slot + 1
    follow(driven, read_only=False)
    writes = b"".join(put(xid) for xid in range(1, 3_001))
    driven.replica.client_data(2, writes, driven.now)
    (forward,) = (message for _, message in driven.drain() if isinstance(message, Forward))
    driven.replica.client_flow(1, not takes_answers, driven.now)
    driven.say(1, writes + PING)
    driven.take(3, Accept(leader, slot, slot - 1, 1, batch(*forward.groups)))
    touched_at, longest = driven.now, 0
    while driven.replica.tree.slot < slot:
        driven.now += SECOND // 4
        driven.replica.tick(driven.now, 0)
        for _, message in driven.take(3, Heartbeat(leader, slot, 1, quorum_connected=True, read_only=False), turns=1):
            if isinstance(message, SessionHeartbeat):
                driven.replica.step(3, encode_message(SessionHeartbeatAck(message.round, ())), driven.now)
                touched_at = driven.now if session in message.sessions else touched_at
        longest = max(longest, driven.now - touched_at)
    assert longest < 3 * SECOND if takes_answers else longest > 4 * SECOND
    assert driven.hung_up == ([] if takes_answers else [1])


def test_answers_for_many_clients_come_in_portions() -> None:
    """A thousand clients that read a new configuration at once must not keep this replica from its peers."""
    driven = serving()
    driven.say(1, create(1, b"/large", LARGE))
    for conn in range(2, 62):
        driven.connect(conn)
    driven.output.clear()
    for conn in range(2, 62):
        driven.replica.client_data(conn, get(1, b"/large"), driven.now)
    driven.drain()
    assert all(len(answers(driven, conn)) == 1 for conn in range(2, 62))
    assert driven.most < 20 * LARGE


def test_busy_readers_do_not_starve_other_clients() -> None:
    """Four busy clients could use up every turn, so that no other client would be answered."""
    driven = serving()
    for conn in range(2, 9):
        driven.connect(conn)
    driven.say(1, create(1, b"/large", LARGE))
    driven.output.clear()
    for conn in range(1, 8):
        driven.replica.client_data(conn, b"".join(get(xid, b"/large") for xid in range(1, 201)), driven.now)
    driven.drain(1)
    driven.replica.client_data(8, get(1), driven.now)
    turns = 0
    while not answers(driven, 8):
        driven.drain(1)
        turns += 1
        assert turns < 10
    assert sum(len(answers(driven, conn)) for conn in range(1, 8)) < 200


@pytest.mark.parametrize("what", ["ephemerals", "watches", "lists", "missing", "masked"])
def test_work_that_answers_little_is_bounded_in_a_turn(what: str) -> None:
    """Otherwise the leader would send no heartbeat during that work."""
    driven = serving(outstanding_requests_max=10_000)
    (session,) = driven.replica.tree.sessions
    for n in range(1_000 if what in ("ephemerals", "lists") else 0):
        driven.say(1, encode_request(n + 1, Create(f"/{'n' * 1_050}{n}", b"", flags=CREATE_EPHEMERAL)))
    named = (ACL(PERM_READ, "world", "anyone"), *(ACL(PERM_WRITE, "digest", f"{n}:h") for n in range(255)))
    driven.say(1, encode_request(1, Create("/acl", b"", named)))
    driven.output.clear()
    paths = struct.pack(">i", 300) + (struct.pack(">i", 2) + b"/w") * 300
    one = {
        "ephemerals": struct.pack(">iii", 1, OP_GET_EPHEMERALS, 2) + b"/x",
        "watches": struct.pack(">iiqi", 1, OP_SET_WATCHES, 0, 0) + paths + bytes(4),
        "lists": struct.pack(">iiibii", 1, OP_MULTI_READ, OP_GET_CHILDREN, 0, -1, 1)
        + b"/\0"
        + struct.pack(">ibi", -1, 1, -1),
        "missing": encode_request(1, MultiRead((GetData("/none"),) * 300))[4:],
        "masked": encode_request(1, GetACL("/acl"))[4:],
    }[what]
    driven.replica.client_data(1, framed(one) * 1_000, driven.now)
    driven.drain(2)
    assert 0 < len(answers(driven)) < 100
    driven.wait(SECOND)
    assert session in driven.replica.tree.sessions


@pytest.mark.parametrize("reads", ["linearizable", "sequential"])
@pytest.mark.parametrize("what", ["lists", "identities", "checks", "watchers"])
def test_work_of_short_writes_is_bounded_in_a_turn(what: str, reads: str) -> None:
    """All replicas apply the same batch, and none would hear its peers during that work.

    Requests behind a write wait for it.
    """
    driven = serving(reads=reads)
    driven.say(1, create(1, b"/x", 0))
    if what == "identities":
        for n in range(64):
            driven.say(1, encode_request(XID_AUTH, AuthRequest("digest", b"u%d:p" % n)))
    if what == "watchers":
        for conn in range(2, 202):
            driven.connect(conn)
            driven.say(conn, add_watch(1, b"/x"))
    answers(driven)
    driven.largest = 0
    named = [ACL(1, "ip", f"10.0.0.{n}") for n in range(200)]
    one = {
        "lists": lambda n: SetACL("/x", (*named, ACL(31, "world", "anyone"), ACL(1, "ip", f"10.0.1.{n % 200}"))),
        "identities": lambda n: SetACL("/x", (ACL(31, "auth", ""), ACL(1 + n % 30, "auth", ""))),
        "checks": lambda _: Multi((Check("/x", -1),) * 1_000),
        "watchers": lambda _: SetData("/x", b""),
    }[what]
    count = 20 if what == "checks" else 500
    read = framed(struct.pack(">iii", count, OP_EXISTS, 2) + b"/x\0")
    driven.say(1, b"".join(encode_request(n, one(n)) for n in range(count)) + read)
    got = answers(driven)
    assert [xid for xid, _, _ in got] == [*range(count + 1)]
    assert not any(err for _, err, _ in got)
    assert driven.largest < sum(4 + size for _, _, size in got) / 4


@pytest.mark.parametrize("reads", ["linearizable", "sequential"])
def test_many_followers_are_told_of_a_large_transaction_in_parts(reads: str) -> None:
    """The replica hears its peers in between, and no follower gets an answer that shows a change before its event."""
    driven = serving(reads=reads)
    driven.say(1, create(1, b"/x", 0) + add_watch(2, b"/x"))
    for conn in range(2, 42):
        driven.connect(conn)
        driven.say(conn, add_watch(1, b"/x"))
    driven.connect(50)
    driven.output.clear()
    frontend = driven.replica.frontend
    driven.replica.client_data(1, encode_request(7, Multi((SetData("/x", b""),) * 1_000)), driven.now)
    while frontend.tree.watches.audience is None:
        assert not driven.output
        driven.drain(1)
    turns = 1
    driven.now += SECOND  # so that the next round of touches starts
    driven.replica.client_data(2, PING, driven.now)
    driven.replica.client_data(50, add_watch(9, b"/x"), driven.now)
    while frontend.tree.watches.audience is not None:
        driven.drain(1)
        turns += 1
        if turns == 2 and reads == "sequential":
            assert [xid for xid, _, _ in answers(driven, 50)] == [9], "it follows nothing, and need not wait"
        if turns == 4:
            driven.replica.client_data(2, get(8, b"/x"), driven.now)
    driven.drain()
    assert turns > 4
    at = driven.output[2].index(PING[4:8])
    assert driven.output[2][at + 4 : at + 12] == bytes(8), "a zxid would say that it has seen all events"
    assert [xid for xid, _, _ in answers(driven, 2) if xid != XID_PING] == [-1] * 1_000 + [8]
    assert [xid for xid, _, _ in answers(driven, 1)] == [-1] * 1_000 + [7]
    assert [xid for xid, _, _ in answers(driven, 50)] == ([9] if reads == "linearizable" else [])


@pytest.mark.requires("pure")  # compiled code does not look up a constant
def test_the_watches_of_many_closed_connections_are_removed_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica hears its peers in between."""
    monkeypatch.setattr("synod.core.replica._frontend.UNWATCHED_PATHS_MAX", 2)
    driven = serving()
    for conn in range(2, 12):
        driven.connect(conn)
        driven.say(conn, add_watch(1, b"/"))
    for conn in range(2, 12):
        driven.replica.client_closed(conn, driven.now)
    watches = driven.replica.tree.watches
    assert len(watches) == 8
    driven.drain(1)
    assert len(watches) == 6
    driven.drain()
    assert not len(watches)


def test_many_reads_before_a_write_are_weighed() -> None:
    """Each answer is small enough to be copied, but 1,000 of them are not."""
    driven = serving()
    driven.say(1, create(1, b"/some", 16_000))
    driven.output.clear()
    driven.replica.client_data(1, b"".join(get(xid, b"/some") for xid in range(2, 1_002)) + put(1_002), driven.now)
    assert not driven.replica.frontend.connections[1].awaits_log, (
        "the write waits, or all answers were made when it is applied"
    )
    driven.wait(SECOND)
    assert [xid for xid, _, _ in answers(driven)] == [*range(2, 1_003)]


def test_credentials_are_answered_in_order() -> None:
    """These answers have no numbers: a client would take an early refusal for the answer to its good credentials."""
    driven = serving()
    secret = struct.pack(">i", 3) + b"u:p"
    good = framed(struct.pack(">iiii", XID_AUTH, OP_AUTH, 0, 6) + b"digest" + secret)
    for scheme in (b"ip", b"sasl"):
        other = framed(struct.pack(">iiii", XID_AUTH, OP_AUTH, 0, len(scheme)) + scheme + secret)
        driven.say(1, put(1) + good + get(2) + other)
        driven.wait(SECOND // 10)
        refused = ERR_AUTH_FAILED if scheme == b"sasl" else 0
        assert [(xid, err) for xid, err, _ in answers(driven)] == [(1, 0), (XID_AUTH, 0), (2, 0), (XID_AUTH, refused)]


def test_writes_in_flight_are_bounded_over_all_connections(monkeypatch) -> None:
    """When there is room again, only a part of the waiting writes is taken, and connections take turns."""
    sizes, seal = [0], Outbox.seal

    def sealed(self: Outbox, items: list[bytes], now: int) -> None:
        seal(self, items, now)
        sizes.append(self.bytes)

    monkeypatch.setattr(Outbox, "seal", sealed)
    driven = serving(outbox_bytes_max=1_000_000)
    for conn in range(2, 41):
        driven.connect(conn)
    driven.output.clear()
    driven.peer_hangs = driven.disk_hangs = True
    for conn in range(1, 41):
        driven.say(conn, put(1, 300_000) + put(2, 300_000))
    for _ in range(100):
        driven.disk_hangs = False
        driven.peer_goes_on()
        driven.peer_hangs = driven.disk_hangs = True
    driven.disk_hangs = False
    driven.peer_goes_on()
    assert max(sizes) < 2 * 1_000_000
    assert all([xid for xid, _, _ in answers(driven, conn)] == [1, 2] for conn in range(1, 41))


def test_a_ping_overtakes_writes_that_wait() -> None:
    """Otherwise the client would look for a better replica, and there is none."""
    driven = serving(outbox_bytes_max=100_000)
    driven.connect(2)
    driven.output.clear()
    driven.peer_hangs = True
    driven.say(1, put(1, 200_000))
    assert driven.replica.frontend.overloaded
    driven.say(2, put(1)[:20])
    driven.say(2, put(1)[20:] + PING + put(2) + PING[:5])
    driven.say(2, PING[5:])
    waiting = driven.replica.frontend.connections[2]
    assert waiting.buffer == put(1) + put(2)
    assert len(driven.replica.frontend.heartbeats.pings[waiting.session]) == 2
    driven.peer_goes_on()
    driven.wait(SECOND)
    assert sorted(xid for xid, _, _ in answers(driven, 2)) == [XID_PING, XID_PING, 1, 2]


def test_the_end_of_a_session_counts_though_writes_have_to_wait() -> None:
    """The client closes its session and disconnects: otherwise its locks would stay for a whole timeout."""
    driven = serving(outbox_bytes_max=100_000)
    driven.connect(2)
    driven.peer_hangs = True
    driven.say(1, put(1, 200_000))
    driven.say(2, framed(struct.pack(">ii", 9, OP_CLOSE_SESSION)))
    driven.replica.client_closed(2, driven.now)
    driven.peer_goes_on()
    driven.wait(SECOND // 10)
    assert len(driven.replica.tree.sessions) == 1


def test_the_answer_to_a_ping_shows_nothing_that_an_earlier_request_waits_for() -> None:
    """Some clients set their watches again from the last zxid in any header, and would miss earlier events."""
    driven = serving()
    driven.wait(SECOND)
    driven.output.clear()
    driven.peer_hangs = True
    driven.say(1, get(1))
    (session,) = driven.replica.tree.sessions
    frontend = driven.replica.frontend
    frontend.heartbeats._sent[session] = [frontend.connections[1]]
    frontend.pong(session)
    driven.drain()
    assert struct.unpack_from(">iiq", driven.output[1])[1:] == (XID_PING, 0)


def test_requests_that_wait_are_bounded_by_their_bytes() -> None:
    """A thousand reads of long paths would otherwise take a gigabyte."""
    driven = serving()
    driven.replica.client_flow(1, True, driven.now)
    for xid in range(10):
        driven.say(1, get(xid, b"/" + b"x" * 900_000))
    waiting = driven.replica.frontend.connections[1]
    assert waiting.paused
    assert waiting.read_bytes < 4 * 900_000
    driven.replica.client_flow(1, False, driven.now)
    driven.drain()
    assert [xid for xid, _, _ in answers(driven)] == [*range(10)]
    assert not waiting.paused


def test_a_client_that_reads_slowly_lives() -> None:
    """Its pings may stand behind its requests, in a socket that is not read."""
    driven = serving()
    (session,) = driven.replica.tree.sessions
    driven.replica.client_flow(1, True, driven.now)
    for _ in range(20):
        driven.wait(SECOND)
        driven.replica.client_flow(1, True, driven.now)  # it has taken some
        driven.drain()
    assert session in driven.replica.tree.sessions
    driven.wait(20 * SECOND)
    assert session not in driven.replica.tree.sessions


def test_a_user_whose_name_fits_into_no_snapshot_is_refused() -> None:
    """A snapshot that cannot be read would lose the cell at its next restart."""
    for length, known in ((USER_BYTES_MAX, True), (USER_BYTES_MAX + 1, False)):
        driven = serving()
        secret = b"u" * length + b":secret"
        request = struct.pack(">iiii", XID_AUTH, OP_AUTH, 0, 6) + b"digest" + struct.pack(">i", len(secret)) + secret
        driven.say(1, framed(request))
        assert (answers(driven) == [(XID_AUTH, 0, 16)]) is known


def test_a_full_connection_has_its_reads_answered_when_it_has_room_again() -> None:
    """Until then writes and pings go on, and the order of answers stays."""
    driven = serving()
    driven.replica.client_flow(1, True, driven.now)
    driven.say(1, b"".join(map(get, range(1, 4))))
    assert not answers(driven)
    driven.replica.client_flow(1, False, driven.now)
    driven.drain()
    assert [xid for xid, _, _ in answers(driven)] == [1, 2, 3]
    driven.replica.client_flow(1, True, driven.now)
    driven.say(1, get(4) + put(5) + get(6))
    assert [xid for xid, _, _ in answers(driven)] == [4, 5], "a read is answered from the state before the next write"
    driven.replica.client_flow(1, False, driven.now)
    driven.drain()
    assert [xid for xid, _, _ in answers(driven)] == [6]


@pytest.mark.parametrize("cut_off", ["before", "after"])
def test_an_abandoned_attachment_does_not_take_the_session(cut_off: str) -> None:
    """A replica was cut off, and its client attached elsewhere.

    When the replica is back, the session stays where it is.

    This must not depend on whether the replica knew that it had no leader when the client came.
    """
    leader = Driven()
    leader.lead()
    leader.connect(1)
    _, session, password, _ = decode_connect_response(leader.output[1][4:])
    other = Driven(*entries(1), id_=3)
    beat = Heartbeat(Ballot(2, 1), 0, 1, quorum_connected=True, read_only=False)
    other.meet(hello(1), hello(2))
    other.take(1, beat)
    other.connect(9)  # the first group of this process has been sent
    if cut_off == "before":
        lose_peers(other)
    other.replica.client_opened(5, other.now)
    other.say(5, framed(encode_connect_request(ConnectRequest(0, 1_000, session, password))))
    if cut_off == "after":
        lose_peers(other)
    other.replica.client_closed(5, other.now)
    other.wait(60 * SECOND)
    sent = []
    for peer in (1, 2):
        other.replica.peer_connected(other.replica.check_hello(encode_message(hello(peer))), other.now)
        sent += other.drain()
    sent += other.take(1, beat) + other.wait(SECOND // 10)
    forwards = [message for peer, message in sent if peer == 1 and isinstance(message, Forward)]
    assert forwards
    before = leader.replica.tree.sessions[session].attach_epoch
    for forward in forwards:
        leader.take(3, forward)
    assert len(leader.replica.tree.sessions) == 2, "the other client's session is opened"
    assert leader.replica.tree.sessions[session].attach_epoch == before
    assert leader.replica.frontend.connections[1].session == session


def lose_peers(driven: Driven) -> None:
    """Break its connections to both peers."""
    for peer in (1, 2):
        driven.replica.peer_closed(peer, driven.now)
    driven.drain()
