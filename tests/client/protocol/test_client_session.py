"""The sans-IO session alone, with a manual clock and the test as the cell."""

import pytest

import synod.client.protocol._session as session_module
from client.protocol.client_world import DATA, HOSTS, LEASE, STAT, TIMEOUT, World
from synod import wire
from synod.base import (
    MILLISECOND,
    SECOND,
    Address,
    AuthFailed,
    BadArguments,
    BadVersion,
    ConnectionLoss,
    NotApplied,
    OperationTimeout,
    OutcomeUnknown,
    QuotaExceeded,
    RemoteProtocolError,
    SessionExpired,
    UserError,
)
from synod.client import Unavailable
from synod.client.protocol._keepalive import PING_SHARE, SILENCE_MIN
from synod.client.protocol._session import CLOSE_TIME, REJECTED_TOKEN_PAUSE


def kinds(answers):
    return {sink: type(value) if isinstance(value, Exception) else value for sink, value in answers.items()}


# -- opening, resuming ------------------------------------------------------------------------------------


def test_a_session_is_opened_and_keeps_what_the_cell_grants():
    """The cell decides the id, the password and the timeout."""
    world = World()
    request = world.connect(session_id=5, timeout_ms=4_000)
    assert request == wire.ConnectRequest(0, TIMEOUT // MILLISECOND, 0, bytes(16), False)
    assert world.states() == ["connected"]
    assert (world.session.session_id, world.session.timeout) == (5, 4 * SECOND)


def test_a_session_is_resumed_by_id_and_password_and_never_on_a_replica_that_is_behind():
    """After a lost connection the client resumes the session, and sends the last zxid that it has seen."""
    world = World()
    world.connect(session_id=5)
    world.set()
    ((header, _),) = world.arrived()
    world.answer(header.xid, STAT.encode(), zxid=900)
    world.cut()
    assert world.connect(session_id=5) == wire.ConnectRequest(900, TIMEOUT // MILLISECOND, 5, b"p" * 16, False)
    assert world.states() == ["connected", "suspended", "connected"]


def test_a_new_session_is_requested_with_the_password_of_the_expired_one():
    """The password names the cell, so a second cell refuses the client between two sessions as well."""
    world = World()
    world.connect(session_id=5)
    world.cut()
    world.connect(session_id=0, timeout_ms=0, password=bytes(16))
    request = world.dial()
    assert (request.session_id, request.password) == (0, b"p" * 16)


def test_another_process_may_resume_a_session():
    """A client that gets id and password resumes the session with its first connection."""
    world = World(session_id=9, password=b"q" * 16, last_zxid_seen=3)
    assert world.dial() == wire.ConnectRequest(3, TIMEOUT // MILLISECOND, 9, b"q" * 16, False)


def test_every_address_is_tried_once_per_round_and_the_pauses_grow():
    """The order is random; there is a growing backoff between the rounds, and no pause within one."""
    world = World()
    pauses, tried = [], []
    for _ in range(8):
        before = world.now
        for _ in HOSTS:
            address = world.session.dial(world.now)
            if address is None:
                world.now = world.session.next_deadline()
                address = world.session.dial(world.now)
            tried.append(address)
            world.session.lost("refused")
        pauses.append(world.now - before)
    assert all(set(tried[i : i + 3]) == set(HOSTS) for i in range(0, len(tried), 3))
    assert pauses[0] == 0
    assert 0 < pauses[1] <= 100 * MILLISECOND
    assert SECOND <= pauses[-1] <= 2 * SECOND


def test_a_replica_that_hangs_is_left_in_time_for_another():
    """An attempt without an answer ends before half of the session timeout is over."""
    world = World()
    world.dial()
    world.pass_time(TIMEOUT // 2)
    assert world.session.hang_up
    assert "did not respond" in world.session.failure


def test_a_cell_that_answers_with_another_session_breaks_the_protocol():
    """A client that resumes a session gets that one or none."""
    world = World()
    world.connect(session_id=5)
    world.cut()
    world.dial()
    world.greet(session_id=6)
    assert world.session.hang_up
    assert world.session.session_id == 5


# -- requests ---------------------------------------------------------------------------------------------


def test_answers_come_in_order_and_carry_values_or_errors():
    """An error code becomes an error whose message says that nothing was changed."""
    world = World()
    world.connect()
    world.get(sink="g")
    world.set(sink="s")
    first, second = world.arrived()
    assert [first[1], second[1]] == [wire.GetData("/a"), wire.SetData("/a", b"v")]
    world.answer(first[0].xid, DATA)
    world.answer(second[0].xid, err=-103)
    answers = world.answers()
    assert answers["g"] == (b"v", STAT)
    assert isinstance(answers["s"], BadVersion)
    assert "set /a" in str(answers["s"])
    assert "Nothing was changed" in str(answers["s"])


def test_an_answer_out_of_turn_breaks_the_protocol():
    """A reply to any but the oldest request cannot be trusted, so the outcome of all requests is unknown."""
    world = World()
    world.connect()
    world.set(sink="one")
    world.set(sink="two")
    _, (second, _) = world.arrived()
    world.answer(second.xid, STAT.encode())
    assert kinds(world.answers()) == {"one": ConnectionLoss, "two": ConnectionLoss}
    assert world.session.hang_up


@pytest.mark.parametrize("xid", [wire.XID_PING, wire.XID_AUTH, -99])
def test_an_answer_without_a_request_breaks_the_protocol(xid):
    """The client closes the connection."""
    world = World()
    world.connect()
    world.answer(xid)
    assert world.session.hang_up


def test_a_lost_connection_repeats_reads_and_leaves_writes_unknown():
    """A write in flight raises OutcomeUnknown; a read is sent again, before the requests that waited behind it."""
    world = World()
    world.connect()
    world.get("/r", "read")
    world.set("/w", "write")
    assert len(world.arrived()) == 2
    world.cut()
    world.set("/later", "later")
    assert kinds(world.answers()) == {"write": ConnectionLoss}
    world.connect()
    assert [request for _, request in world.arrived()] == [wire.GetData("/r"), wire.SetData("/later", b"v")]


def test_an_unsent_request_that_times_out_was_not_applied():
    """It raises Unavailable and not OperationTimeout; the message says why no replica could be reached."""
    world = World()
    world.set(sink="write", deadline=world.now + SECOND)
    world.session.dial(world.now)
    world.cut("a:1 refused")
    world.pass_time(SECOND)
    error = world.answers()["write"]
    assert isinstance(error, Unavailable)
    assert isinstance(error, NotApplied)
    assert "a:1 refused" in str(error)


def test_a_sent_write_that_times_out_has_an_unknown_outcome():
    """A write may still be applied later, a read changes nothing. Late answers are dropped, and the order is kept."""
    world = World()
    world.connect()
    world.set(sink="write", deadline=world.now + SECOND)
    world.get(sink="read", deadline=world.now + SECOND)
    world.set(sink="next", deadline=world.now + 10 * SECOND)
    (one, _), (two, _), (three, _) = world.arrived()
    world.pass_time(SECOND)
    assert kinds(world.answers()) == {"write": OperationTimeout, "read": Unavailable}
    world.answer(one.xid, STAT.encode())
    world.answer(two.xid, DATA)
    world.answer(three.xid, STAT.encode())
    assert world.answers() == {"next": STAT}


def test_a_cancelled_request_that_was_not_sent_is_never_sent():
    """A cancelled request that was sent keeps its place in the order of the answers."""
    world = World()
    waiting = world.set("/never", "never")
    world.session.cancel(waiting)
    world.connect()
    assert world.arrived() == []
    sent = world.set("/sent", "sent")
    world.set("/next", "next")
    (one, _), (two, _) = world.arrived()
    world.session.cancel(sent)
    world.answer(one.xid, STAT.encode())
    world.answer(two.xid, STAT.encode())
    assert world.answers() == {"next": STAT}


def test_requests_in_flight_and_waiting_are_limited():
    """Requests beyond the first limit wait in the client; those beyond the second are refused, and not sent."""
    world = World(in_flight_requests_max=2, waiting_requests_max=2)
    world.connect()
    for i in range(4):
        world.set(f"/{i}", str(i))
    sent = world.arrived()
    assert len(sent) == 2
    with pytest.raises(QuotaExceeded, match="Nothing was sent"):
        world.set("/5", "5")
    world.answer(sent[0][0].xid, STAT.encode())
    assert [request.path for _, request in world.arrived()] == ["/2"]


def test_a_request_that_is_too_large_is_refused_by_the_client():
    """A replica would close the connection instead."""
    world = World()
    world.connect()
    with pytest.raises(BadArguments, match="Nothing was sent"):
        world.session.submit(wire.SetData("/a", bytes(wire.FRAME_BYTES_MAX)), path="/a", take=None, sink=0)
    assert world.arrived() == []


def test_request_numbers_begin_again_before_they_would_overflow():
    """After 2^31 - 1 comes 1, because negative numbers have another meaning."""
    world = World()
    world.connect()
    world.session._xid = wire.XID_MAX - 1
    world.set(sink="last")
    world.set(sink="first")
    assert [header.xid for header, _ in world.arrived()] == [wire.XID_MAX, 1]


def test_nothing_is_sent_while_the_socket_is_full():
    """Requests wait in the client, in order."""
    world = World()
    world.connect()
    world.session.set_writable(False)
    world.set()
    assert world.arrived() == []
    world.session.set_writable(True)
    assert len(world.arrived()) == 1


# -- the lease --------------------------------------------------------------------------------------------


def test_the_lease_counts_from_the_send_time_of_the_last_answered_ping():
    """The cell may count the session timeout from that time on; other answers do not renew the lease."""
    world = World()
    world.connect()
    opened = world.now
    assert world.session.lease_deadline == opened + LEASE
    world.pass_time(TIMEOUT // PING_SHARE)
    assert [request for _, request in world.arrived()] == [wire.Bare(wire.OP_PING)]
    sent = world.now
    world.set()
    ((header, _),) = world.arrived()
    world.pass_time(SECOND)
    world.answer(header.xid, STAT.encode())
    assert world.session.lease_deadline == opened + LEASE
    world.answer_ping()
    assert world.session.lease_deadline == sent + LEASE


def test_a_busy_session_pings_as_well():
    """Answers to requests do not renew the lease, so they must not delay the pings."""
    world = World()
    world.connect()
    pings = 0
    for _ in range(16):
        world.set()
        for header, request in world.arrived():
            if request == wire.Bare(wire.OP_PING):
                pings += 1
                world.answer_ping()
            else:
                world.answer(header.xid, STAT.encode())
        world.pass_time(TIMEOUT // 8)
    assert pings >= 7


def test_a_lease_that_is_not_renewed_ends_before_the_session():
    """It ends a margin before the session timeout, and is reported once."""
    world = World()
    world.connect()
    opened = world.now
    world.cut()
    world.drain()
    world.now = opened + LEASE - 1
    world.session.tick(world.now)
    assert world.lapses() == []
    world.now += 1
    world.session.tick(world.now)
    assert len(world.lapses()) == 1
    assert world.now < opened + TIMEOUT
    world.session.tick(world.now + SECOND)
    assert world.lapses() == []


def test_a_process_that_was_suspended_first_learns_that_its_lease_has_ended():
    """The clock goes on during suspend: an answer that waited in the socket comes too late for the old lease."""
    world = World()
    world.connect()
    world.pass_time(TIMEOUT // 4)
    world.now += 10 * TIMEOUT
    world.answer_ping()
    assert len(world.lapses()) == 1


def test_a_waiting_answer_renews_the_lease_of_a_process_that_paused():
    """The pause was longer than the old lease, but the answer in the socket grants one that still lasts."""
    world = World()
    world.connect()
    world.now += TIMEOUT // 4
    world.session.tick(world.now)
    sent = world.now
    world.now = sent + LEASE - 1
    world.answer_ping()
    assert world.lapses() == []
    assert world.session.lease_deadline == sent + LEASE


def test_a_resumed_session_has_a_lease_again():
    """The lease counts from the send time of the connect request."""
    world = World()
    world.connect()
    world.cut()
    world.pass_time(LEASE)
    assert len(world.lapses()) == 1
    sent = world.now
    world.dial()
    world.now += SECOND
    world.greet()
    assert world.session.lease_deadline >= sent + LEASE
    assert world.session.lease_deadline < world.now + LEASE


def test_a_silent_connection_is_left_while_the_session_can_still_be_saved():
    """The client waits a little longer than a third of the timeout, because the cell is silent during an election."""
    world = World()
    world.connect()
    world.pass_time(TIMEOUT // PING_SHARE + SILENCE_MIN)
    assert world.states() == ["connected", "suspended"]


def test_a_connection_that_sends_events_but_answers_no_ping_is_left():
    """A replica without a leader may still send events, but only answered pings renew the lease."""
    world = World()
    world.connect()
    for _ in range(40):
        world.pass_time(TIMEOUT // 20)
        if world.session.state != "connected":
            break
        world.tell(wire.EVENT_DATA_CHANGED, "/elsewhere")
    assert world.session.state == "suspended"


def test_a_connection_is_kept_while_large_answers_delay_a_ping():
    """On a slow link another connection would not be faster, and a write in flight would have an unknown outcome."""
    world = World()
    world.connect()
    for _ in range(19):
        world.pass_time(TIMEOUT // 20)
        world.tell(wire.EVENT_DATA_CHANGED, "/elsewhere")
        assert world.session.state == "connected"


def test_a_connection_is_kept_while_a_large_request_delays_a_ping():
    """On a slow link the ping waits behind the value, and every further attempt would fail in the same way."""
    world = World()
    world.connect()
    world.session.submit(wire.SetData("/a", bytes(1_000_000)), path="/a", take=wire.take_stat, sink="set")
    world.drain()
    world.pass_time(TIMEOUT // 2)
    assert world.session.state == "connected"
    world.pass_time(TIMEOUT // 4)
    assert world.session.state == "suspended", (
        "a replica that has died is left in time to resume the session at another one"
    )


def test_a_new_cell_at_the_same_addresses_has_lower_zxids():
    """With the old zxid no replica would accept the client, and watches would miss changes."""
    world = World()
    world.connect(session_id=5)
    world.set()
    ((header, _),) = world.arrived()
    world.answer(header.xid, STAT.encode(), zxid=900)
    world.cut()
    world.connect(session_id=0, timeout_ms=0)
    assert world.connect(session_id=6).last_zxid_seen == 900
    world.set()
    ((header, _),) = world.arrived()
    world.answer(header.xid, STAT.encode(), zxid=12)
    world.cut()
    assert world.connect(session_id=6).last_zxid_seen == 12


# -- the end of a session ---------------------------------------------------------------------------------


def test_an_expired_session_fails_its_writes_and_watches():
    """The ephemerals are gone, so no unsent write may run in the new session. Plain reads go on."""
    world = World()
    world.connect(session_id=5)
    seen = []
    world.get("/w", "watched", watcher=seen.append)
    ((header, _),) = world.arrived()
    world.answer(header.xid, DATA)
    world.cut()
    world.set("/unsent", "write")
    world.get("/plain", "read")
    world.get("/again", "watch", watcher=seen.append)
    world.drain()
    world.connect(session_id=0, timeout_ms=0)
    events = world.drain()
    assert [e.state for e in events if hasattr(e, "reason")] == ["expired", "connecting"]
    errors = {e.sink: type(e.error) for e in events if hasattr(e, "sink")}
    assert errors == {"write": SessionExpired, "watch": SessionExpired}
    assert [e.event for e in events if hasattr(e, "watchers")] == [
        wire.WatcherEvent(wire.EVENT_NONE, wire.STATE_EXPIRED, "/w")
    ]
    assert world.connect(session_id=6).session_id == 0
    assert [request for _, request in world.arrived()] == [wire.GetData("/plain")]


def test_an_expiry_lapses_the_lease_even_when_it_comes_early():
    """An operator may end a session: then its locks are lost at once."""
    world = World()
    world.connect(session_id=5)
    world.cut()
    world.drain()
    world.connect(session_id=0, timeout_ms=0)
    assert len(world.lapses()) == 1


def test_a_request_that_the_cell_refuses_as_expired_ends_the_session():
    """That request was not applied; the later ones have an unknown outcome."""
    world = World()
    world.connect(session_id=5)
    world.set(sink="one")
    world.set(sink="two")
    (header, _), _ = world.arrived()
    world.answer(header.xid, err=wire.ERR_SESSION_EXPIRED)
    answers = world.answers()
    assert kinds(answers) == {"one": SessionExpired, "two": ConnectionLoss}
    assert world.session.session_id == 0


def test_closing_waits_for_sent_requests_and_refuses_unsent_ones():
    """The close request is the last one of the session."""
    world = World(in_flight_requests_max=1)
    world.connect()
    world.set(sink="sent")
    world.set(sink="unsent")
    world.session.close("bye", world.now)
    (one, _), (close, request) = world.arrived()
    assert request == wire.Bare(wire.OP_CLOSE_SESSION)
    world.answer(one.xid, STAT.encode())
    world.answer(close.xid)
    answers = world.answers()
    assert answers["sent"] == STAT
    assert isinstance(answers["unsent"], NotApplied)
    assert answers["bye"] is None
    assert world.session.state == "closed"
    with pytest.raises(UserError, match="closed"):
        world.set()


@pytest.mark.parametrize("connected", [True, False])
def test_closing_ends_even_when_the_cell_does_not_answer(connected):
    """The session then ends by its timeout; the caller does not wait for that."""
    world = World()
    if connected:
        world.connect()
    world.session.close("bye", world.now)
    world.pass_time(2 * SECOND)
    assert world.answers() == {"bye": None}
    assert world.session.state == "closed"
    assert world.session.next_deadline() is None


def test_closing_fires_every_watch():
    """Otherwise their callers would wait on a closed client without end."""
    world = World()
    world.connect()
    world.get("/w", watcher=print)
    ((header, _),) = world.arrived()
    world.answer(header.xid, DATA)
    world.session.close("bye", world.now)
    world.cut()
    world.pass_time(CLOSE_TIME)
    events = world.drain()
    assert [e.event.state for e in events if hasattr(e, "watchers")] == [wire.STATE_CLOSED]


def test_the_lease_lapses_before_the_cell_is_asked_to_close():
    """The cell may grant a lock to another client before its answer arrives, or the answer may be lost."""
    world = World()
    world.connect()
    world.drain()
    world.session.close("bye", world.now)
    assert world.lapses()


# -- watches ----------------------------------------------------------------------------------------------


def watched(world, path="/w", seen=None):
    world.get(path, watcher=(seen if seen is not None else []).append)
    ((header, _),) = world.arrived()
    world.answer(header.xid, DATA, zxid=50)


def test_a_watch_fires_once_and_before_the_reply_that_shows_the_change():
    """Events and replies are delivered in the order of the connection."""
    world = World()
    world.connect()
    watched(world)
    world.get("/w", "again")
    ((header, _),) = world.arrived()
    world.drain()
    world.tell(wire.EVENT_DATA_CHANGED, "/w")
    world.answer(header.xid, DATA)
    first, second = world.drain()
    assert first.event.type == wire.EVENT_DATA_CHANGED
    assert second.sink == "again"
    world.tell(wire.EVENT_DATA_CHANGED, "/w")
    assert world.drain() == []


def test_watches_are_set_again_on_the_next_connection_with_the_last_zxid_seen():
    """The server then fires at once for changes that the client has missed."""
    world = World()
    world.connect()
    watched(world, "/data")
    exists = wire.Exists("/none", True)
    world.session.submit(exists, path="/none", take=wire.take_stat, sink=0, watcher=print, repeatable=True)
    children = wire.GetChildren("/dir", True)
    world.session.submit(children, path="/dir", take=wire.take_children, sink=0, watcher=print, kind=2, repeatable=True)
    (one, _), (two, _) = world.arrived()
    world.answer(one.xid, err=wire.ERR_NO_NODE)
    world.answer(two.xid, wire.pack_strings(["x"]))
    world.cut()
    world.connect()
    ((header, request),) = world.arrived()
    assert header.xid == wire.XID_SET_WATCHES
    assert request == wire.SetWatches(50, ("/data",), ("/none",), ("/dir",))
    world.answer(wire.XID_SET_WATCHES)
    assert world.session.state == "connected"


def test_watches_are_set_again_with_the_same_zxid_until_a_replica_has_taken_them():
    """An earlier answer may show a later zxid. With that one, the server would not report older changes."""
    world = World()
    world.session.add_auth("digest", b"u:p", sink="auth")
    world.connect()
    world.answer(wire.XID_AUTH)
    world.arrived()
    watched(world)
    world.cut()
    for seen in (900, 950):
        world.connect()
        assert wire.SetWatches(50, ("/w",), (), ()) in [request for _, request in world.arrived()]
        world.answer(wire.XID_AUTH, zxid=seen)
        world.cut()
    world.connect()
    world.answer(wire.XID_AUTH, zxid=950)
    world.answer(wire.XID_SET_WATCHES, zxid=950)
    world.cut()
    world.connect()
    assert wire.SetWatches(950, ("/w",), (), ()) in [request for _, request in world.arrived()]


def test_an_event_does_not_count_as_all_that_its_transaction_changed():
    """The connection may break before the next event of the same transaction."""
    world = World()
    world.connect()
    for path in ("/one", "/two"):
        watched(world, path)
    world.tell(wire.EVENT_DATA_CHANGED, "/one", zxid=900)
    world.cut()
    world.connect()
    ((_, request),) = world.arrived()
    assert request == wire.SetWatches(50, ("/two",), (), ())


def test_a_failed_read_sets_no_watch():
    """A get of a missing znode sets no watch; only exists does."""
    world = World()
    world.connect()
    world.get("/none", watcher=print)
    ((header, _),) = world.arrived()
    world.answer(header.xid, err=wire.ERR_NO_NODE)
    world.cut()
    world.connect()
    assert world.arrived() == []


def test_many_watches_are_set_again_in_several_frames():
    """Each frame stays far below ZooKeeper's limit of a megabyte, and no watch is left out."""
    world = World()
    world.connect()
    paths = [f"/{'x' * 200}/{i}" for i in range(2_000)]
    for path in paths:
        world.session.watches.add(0, path, print)
    world.cut()
    world.connect()
    frames = world.arrived()
    assert len(frames) > 1
    assert sorted(path for _, request in frames for path in request.data) == sorted(paths)
    assert all(len(request.encode()) < 300_000 for _, request in frames)


@pytest.mark.parametrize("place", [0, 20, 39])
def test_a_watch_on_the_longest_path_does_not_keep_the_client_out(place):
    """Any client may create such a child in a watched directory, and the next connection sets its watch again."""
    world = World()
    world.connect()
    longest = "/" + "x" * (wire.FRAME_BYTES_MAX - 8 - len(wire.Create("/", b"").encode()))
    wire.frame(1, wire.OP_CREATE, wire.Create(longest, b"").encode())  # a client may create this znode
    paths = [f"/{i}" for i in range(40)]
    paths[place] = longest
    for path in paths:
        world.get(path, sink=path, watcher=print)
    for header, _ in world.arrived():
        world.answer(header.xid, DATA)
    for _ in range(2):
        world.cut()
        world.connect()
        assert sorted(path for _, request in world.arrived() for path in request.data) == sorted(paths)
        assert world.session.state == "connected"


def test_a_watch_that_could_not_be_set_again_is_refused():
    """No znode can have such a long path, so no caller misses it."""
    world = World()
    world.connect()
    path = "/" + "x" * (wire.FRAME_BYTES_MAX - 20)
    world.get(path)
    with pytest.raises(BadArguments, match="Nothing was sent"):
        world.get(path, watcher=print)


@pytest.mark.parametrize(
    ("event", "fires"),
    [
        (wire.EVENT_CREATED, {"data", "exist"}),
        (wire.EVENT_DATA_CHANGED, {"data", "exist"}),
        (wire.EVENT_DELETED, {"data", "exist", "child"}),
        (wire.EVENT_CHILDREN_CHANGED, {"child"}),
    ],
)
def test_each_event_ends_the_watches_that_it_ends_on_the_server(event, fires):
    """The rules are those of ZooKeeper's own client; other watches stay."""
    world = World()
    told = set()
    names = {"data": 0, "exist": 1, "child": 2}
    watchers = {name: (lambda _, name=name: told.add(name)) for name in names}
    for name, kind in names.items():
        world.session.watches.add(kind, "/a", watchers[name])
    for watcher in world.session.watches.fire(wire.WatcherEvent(event, 3, "/a")):
        watcher(None)
    assert told == fires
    assert len(world.session.watches) == 3 - len(fires)


# -- authentication ---------------------------------------------------------------------------------------


def test_credentials_are_sent_on_every_connection_before_anything_else():
    """They come before the watches, which may need the permissions."""
    world = World()
    world.session.add_auth("digest", b"u:p", sink="auth")
    world.connect()
    ((header, request),) = world.arrived()
    assert (header.xid, request) == (wire.XID_AUTH, wire.AuthRequest("digest", b"u:p"))
    world.answer(wire.XID_AUTH)
    assert world.answers() == {"auth": None}
    watched(world)
    world.cut()
    world.connect()
    assert [header.xid for header, _ in world.arrived()] == [wire.XID_AUTH, wire.XID_SET_WATCHES]


def test_refused_credentials_fail_their_caller_only():
    """They are not sent again, and the session goes on without them."""
    world = World()
    world.connect()
    world.session.add_auth("digest", b"bad", sink="auth")
    world.arrived()
    world.answer(wire.XID_AUTH, err=wire.ERR_AUTH_FAILED)
    assert isinstance(world.answers()["auth"], AuthFailed)
    world.cut()
    world.connect()
    assert world.arrived() == []


def test_credentials_that_are_refused_after_the_timeout_of_their_caller_do_no_harm():
    """The caller was told, and the session goes on without them, with its locks."""
    world = World()
    world.connect()
    world.session.add_auth("digest", b"bad", sink="auth", deadline=world.now + SECOND)
    world.pass_time(SECOND)
    assert isinstance(world.answers()["auth"], Unavailable)
    world.answer(wire.XID_AUTH, err=wire.ERR_AUTH_FAILED)
    assert world.session.state == "connected"
    world.cut()
    world.arrived()
    world.connect()
    assert world.arrived() == []


@pytest.mark.parametrize("connected", [False, True])
def test_credentials_that_are_too_large_are_refused_and_forgotten(connected):
    """They were never sent, and the next connection does not send them either."""
    world = World()
    if connected:
        world.connect()
    with pytest.raises(BadArguments, match="Nothing was sent"):
        world.session.add_auth("digest", b"u:" + bytes(wire.FRAME_BYTES_MAX), sink="auth")
    world.cut()
    world.connect()
    assert world.arrived() == []
    assert world.session.state == "connected"


def test_credentials_that_are_refused_later_close_the_client():
    """Without them the cell would apply other permissions than the caller expects."""
    world = World()
    world.session.add_auth("digest", b"u:p", sink="auth")
    world.connect()
    world.answer(wire.XID_AUTH)
    world.cut()
    world.connect()
    world.answer(wire.XID_AUTH, err=wire.ERR_AUTH_FAILED)
    assert world.session.state == "closed"


def revoked_world():
    """Return a session whose replaceable login was accepted once, and is rejected now."""
    world = World()
    world.session.add_auth("digest", b"u:first", sink="auth", replaceable=True)
    world.connect(session_id=5)
    world.answer(wire.XID_AUTH)
    world.cut()
    world.connect(session_id=5)
    world.answer(wire.XID_AUTH, err=wire.ERR_AUTH_FAILED)
    return world


def test_a_revoked_token_ends_the_session_and_its_lease_at_once():
    """The cell lets the session time out, but a removed user must stop before that."""
    world = revoked_world()
    assert world.lapses()
    assert (world.session.state, world.session.session_id, bool(world.session.refusal)) == ("connecting", 0, True)


def test_a_rejected_token_is_tried_again_only_after_a_long_pause():
    """Each attempt opens a session in the cell. But the replica may have been behind, so the token is not given up."""
    world = revoked_world()
    world.session.renew_auth("digest", b"u:first", b"u:first")
    assert world.session.dial(world.now + REJECTED_TOKEN_PAUSE - 1) is None
    assert world.session.dial(world.now + REJECTED_TOKEN_PAUSE) is not None


def test_a_new_token_counts_only_once_the_cell_has_accepted_it():
    """Until then the client is not connected and sends no request, so a removed user gains nothing from another file."""
    world = revoked_world()
    began = world.now
    world.drain()
    world.set()
    world.session.renew_auth("digest", b"u:first", b"u:wrong")
    world.connect(session_id=6)
    assert [header.xid for header, _ in world.arrived()] == [wire.XID_AUTH]
    world.answer(wire.XID_AUTH, err=wire.ERR_AUTH_FAILED)
    assert (world.states(), bool(world.session.refusal)) == ([], True)

    world.session.renew_auth("digest", b"u:wrong", b"u:valid")
    assert world.connect(session_id=7).session_id == 0
    world.answer(wire.XID_AUTH)
    assert (world.session.state, world.session.refusal) == ("connected", "")
    assert [header.op for header, _ in world.arrived()] == [wire.OP_AUTH, wire.OP_SET_DATA]
    assert world.now - began < REJECTED_TOKEN_PAUSE


# -- broken servers ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("garbage", [b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff", b"\0\0\0\1x", b"\0\0\0\0"])
@pytest.mark.parametrize("greeted", [True, False])
def test_garbage_closes_the_connection_and_never_raises(garbage, greeted):
    """The session catches the RemoteProtocolError and connects to another replica."""
    world = World()
    world.dial()
    if greeted:
        world.greet()
        world.set(sink="write")
        world.arrived()
    world.deliver(garbage)
    assert world.session.hang_up
    assert world.session.state in ("connecting", "suspended")
    assert all(isinstance(value, OutcomeUnknown) for value in world.answers().values())


def test_everything_may_arrive_byte_by_byte():
    """The network may split the stream anywhere."""
    world = World()
    world.dial()
    stream = wire.framed(wire.encode_connect_response(4_000, 7, b"p" * 16, False))
    for byte in stream:
        world.deliver(bytes([byte]))
    world.get(sink="g")
    ((header, _),) = world.arrived()
    for byte in wire.encode_reply(header.xid, 3, 0, DATA):
        world.deliver(bytes([byte]))
    assert world.answers()["g"] == (b"v", STAT)


# -- one request fails alone ------------------------------------------------------------------------------


def test_a_write_that_waits_behind_a_lost_one_is_not_sent_on_the_next_connection():
    """The last write of a pipeline may say that all earlier ones were applied (Hunt 2010 s2.3); reads go on."""
    world = World(in_flight_requests_max=2)
    world.connect()
    for sink in ("one", "two", "ready"):
        world.set(f"/{sink}", sink)
    world.get("/r", "read")
    assert len(world.arrived()) == 2
    world.cut()
    answers = world.answers()
    assert kinds(answers) == {"one": ConnectionLoss, "two": ConnectionLoss, "ready": Unavailable}
    assert "was not sent" in str(answers["ready"])
    world.connect()
    assert [request for _, request in world.arrived()] == [wire.GetData("/r")]


def test_an_answer_that_is_too_long_fails_its_own_request_only(monkeypatch):
    """The server does not limit the length of a list of children; other requests must not be affected."""
    monkeypatch.setattr(session_module, "REPLY_BYTES_MAX", 1_000)
    world = World()
    world.connect()
    world.get("/long", "long", watcher=print)
    world.set(sink="write")
    (long, _), (short, _) = world.arrived()
    stream = wire.encode_reply(long.xid, 0, 0, bytes(100_000)) + wire.encode_reply(short.xid, 0, 0, STAT.encode())
    for at in range(0, len(stream), 777):
        world.deliver(stream[at : at + 777])
    answers = world.answers()
    assert answers.pop("write") == STAT
    assert isinstance(answers["long"], QuotaExceeded)
    assert "the response has 100016 bytes" in str(answers["long"])
    assert world.session.state == "connected"
    assert world.session.watches.abandoned == 1


def test_an_answer_that_cannot_be_read_fails_its_own_request_only():
    """Another client may have created a name that is not UTF-8. The error of a write says that it was applied."""
    world = World()
    world.connect()
    world.get(sink="read")
    world.set(sink="write")
    world.get(sink="next")
    (one, _), (two, _), (three, _) = world.arrived()
    world.answer(one.xid, b"\x7f")
    world.answer(two.xid, b"\x7f")
    world.answer(three.xid, DATA)
    answers = world.answers()
    assert answers.pop("next") == (b"v", STAT)
    assert kinds(answers) == {"read": RemoteProtocolError, "write": OutcomeUnknown}
    assert "the operation was applied" in str(answers["write"])


def test_credentials_that_a_read_only_replica_refuses_are_kept():
    """A read-only replica refuses every request: the client connects to another one."""
    world = World()
    world.session.add_auth("digest", b"me:secret", sink="auth")
    world.connect()
    world.answer(wire.XID_AUTH)
    assert world.answers() == {"auth": None}
    world.cut()
    world.connect()
    world.answer(wire.XID_AUTH, err=wire.ERR_NOT_READ_ONLY)
    assert world.session.state == "suspended"
    world.connect()
    assert [header.xid for header, _ in world.arrived()] == [wire.XID_AUTH]


def test_connections_that_break_repeatedly_are_followed_by_a_backoff():
    """A request of the client may be the cause, so reconnecting at once would load the whole cell."""
    world = World()
    begun = world.now
    for _ in range(20):
        world.connect()
        world.cut()
    assert world.now - begun > 10 * SECOND


# -- watches at the server --------------------------------------------------------------------------------


def watch_paths(world, paths):
    """Watch these paths with one watcher each; return the watchers."""
    watchers = {}
    for path in paths:
        watchers[path] = watcher = [].append
        world.get(path, watcher=watcher)
        for header, _ in world.arrived():
            world.answer(header.xid, DATA)
    return watchers


def test_many_abandoned_watches_are_removed_from_the_server(monkeypatch):
    """A replica limits the watches of one connection, and the client no longer needs these."""
    monkeypatch.setattr(session_module, "ABANDONED_WATCHES_MAX", 4)
    world = World()
    world.connect()
    watchers = watch_paths(world, ["/1", "/2", "/3", "/4", "/5", "/6"])
    world.get("/2", "again", watcher=print)  # sets the watch again, so it must not be removed after that
    ((again, _),) = world.arrived()
    world.tell(wire.EVENT_DATA_CHANGED, "/1")  # has fired, so it does not exist on the server any more
    for path in ["/1", "/2", "/3", "/4", "/5"]:
        assert not world.session.unwatch(path, watchers[path])
    assert world.arrived() == []
    assert world.session.unwatch("/6", watchers["/6"])
    removals = world.arrived()
    assert [request for _, request in removals] == [wire.RemoveWatches("/3", wire.WATCHER_DATA)]
    world.answer(again.xid, DATA)
    world.answer(removals[0][0].xid, err=wire.ERR_NO_WATCHER)
    assert world.session.state == "connected"
    assert world.session.watches.abandoned == 3


def test_a_refused_watch_replaces_abandoned_ones():
    """The client removes them and tries again, whatever the server's limit is."""
    world = World()
    world.connect()
    watchers = watch_paths(world, ["/old"])
    world.session.unwatch("/old", watchers["/old"])
    world.get("/new", "new", watcher=print)
    ((new, _),) = world.arrived()
    world.answer(new.xid, err=wire.ERR_QUOTA_EXCEEDED)
    (removal, removed), (again, asked) = world.arrived()
    assert (removed, asked) == (wire.RemoveWatches("/old", wire.WATCHER_DATA), wire.GetData("/new", True))
    world.answer(removal.xid)
    world.answer(again.xid, err=wire.ERR_QUOTA_EXCEEDED)
    assert "limit of watches" in str(world.answers()["new"])


def test_the_watcher_of_a_cancelled_read_is_never_called():
    """Its caller has gone away."""
    world = World()
    world.connect()
    world.session.cancel(world.get(watcher=print))
    ((header, _),) = world.arrived()
    world.answer(header.xid, DATA)
    world.tell(wire.EVENT_DATA_CHANGED, "/a")
    assert world.fired() == []


def test_watches_that_a_replica_does_not_set_again_fire():
    """Their callers read again and get the error; otherwise they would wait without end."""
    world = World()
    world.connect()
    watch_paths(world, ["/w"])
    world.cut()
    world.connect()
    world.arrived()
    world.drain()
    world.answer(wire.XID_SET_WATCHES, err=wire.ERR_QUOTA_EXCEEDED)
    assert world.fired() == [wire.WatcherEvent(wire.EVENT_NONE, wire.STATE_DISCONNECTED, "/w")]


# -- the end, and other servers ---------------------------------------------------------------------------


def test_the_end_of_a_session_is_sent_again_when_its_connection_breaks():
    """The client's locks are free at once, even if a replica dies at that moment."""
    world = World()
    world.connect(session_id=5)
    world.session.close("bye", world.now)
    assert [request.op for _, request in world.arrived()] == [wire.OP_CLOSE_SESSION]
    world.cut()
    assert world.answers() == {}
    assert world.connect(session_id=5).session_id == 5
    ((header, request),) = world.arrived()
    assert request.op == wire.OP_CLOSE_SESSION
    world.answer(header.xid)
    assert world.answers() == {"bye": None}
    assert world.session.state == "closed"


def test_the_end_of_a_session_is_given_up_when_every_address_was_tried():
    """A program whose cell cannot be reached ends quickly."""
    world = World()
    world.connect()
    world.session.close("bye", world.now)
    world.cut()
    for _ in HOSTS:
        assert world.answers() == {}
        assert world.session.dial(world.now) is not None
        world.cut("refused")
    assert world.answers() == {"bye": None}


def test_against_zookeeper_the_lease_rests_on_answered_writes():
    """ZooKeeper's servers answer pings for some time after they have lost their leader."""
    world = World()
    world.connect()
    opened = world.now
    world.session.answers_for_itself()
    assert world.session.lease_deadline == opened + TIMEOUT // 2
    world.pass_time(TIMEOUT // PING_SHARE)
    assert [request for _, request in world.arrived()] == [wire.Bare(wire.OP_PING)]
    world.answer_ping()
    assert world.session.lease_deadline == opened + TIMEOUT // 2
    world.session.submit(wire.Create("/e", b"", flags=wire.CREATE_EPHEMERAL), path="/e", take=None, sink="e")
    ((header, _),) = world.arrived()
    world.answer(header.xid)
    assert world.session.lease_deadline == world.now + TIMEOUT // 2
    sent = opened + 2 * (TIMEOUT // PING_SHARE)
    world.pass_time(sent - world.now)
    _, (proof, request) = world.arrived()  # since the session has ephemerals, it sends a write that changes nothing
    assert request == wire.Multi(())
    world.answer_ping()
    world.answer(proof.xid)
    assert world.session.lease_deadline == sent + TIMEOUT // 2


def test_each_address_of_a_name_is_tried():
    """One name may resolve to the whole cell, and its first address to a replica that hangs."""
    name = Address("cell.test", 2181)
    found = [Address(f"10.0.0.{i}", 2181) for i in (1, 2, 3)]
    world = World(hosts=(name,))
    begun = world.now
    assert world.session.dial(world.now) == name
    tried = [world.session.resolved(name, found)]
    for _ in found[1:]:
        world.pass_time(TIMEOUT // 3)  # no answer comes
        tried.append(world.session.dial(world.now))
    assert sorted(tried) == found
    assert world.now - begun < TIMEOUT
    world.session.dialled(world.now)
    world.greet()
    assert world.session.address == name
    world.cut()
    assert world.session.dial(world.now) == name, "the name must be resolved again, as its addresses may have changed"
    assert world.session.resolved(name, found) != tried[-1]


def test_a_replica_that_hangs_does_not_use_up_a_short_timeout_of_the_start():
    """Half of it is left for the next replica. Later attempts take their usual time, as the whole cell may be slow."""
    world = World(start_timeout=SECOND)
    world.dial()
    assert world.session.next_deadline() == world.now + SECOND // 2
    world.pass_time(SECOND // 2)
    world.session.lost("no answer")
    world.dial()
    assert world.session.next_deadline() > world.now + SECOND
