"""Clients whose next connection breaks as well: they get each event here or there, even ZooKeeper's own clients.

These take the zxid of an answer or event for what they have seen, and set their watches again from there. The C client
uses every answer and event, the Java client every answer but those to pings and credentials."""

import struct

import pytest
from replica_driven import Driven

from synod.base import MILLISECOND
from synod.core.replica import ReplicaOptions
from synod.wire import (
    OP_PING,
    OPEN_ACL,
    XID_AUTH,
    XID_NOTIFICATION,
    XID_PING,
    XID_SET_WATCHES,
    AuthRequest,
    ConnectRequest,
    Create,
    Delete,
    GetChildren,
    GetData,
    Multi,
    SetData,
    SetWatches,
    decode_connect_response,
    encode_connect_request,
    encode_request,
    frame,
    framed,
)

LOGIN = encode_request(XID_AUTH, AuthRequest("digest", b"u:p"))
PATHS = ("/a", "/b", "/c")


class Mover:
    """A client of ZooKeeper with watches on values, each of which an event uses up."""

    def __init__(self, driven: Driven, *, java: bool = False, logs_in: bool = False, at_once: int = 100) -> None:
        self.driven, self.java, self.logs_in, self.at_once = driven, java, logs_in, at_once
        self.conn = 1
        self.session = self.last_zxid = self.seen = 0
        self.password = bytes(16)
        self.watched: list[str] = []
        self.heard: list[str] = []

    def greet(self) -> None:
        """Attach the session to a new connection."""
        self.conn, self.seen = self.conn + 1, 0
        self.driven.replica.client_opened(self.conn, self.driven.now)
        request = ConnectRequest(self.last_zxid, 10_000, self.session, self.password)
        self.driven.say(self.conn, framed(encode_connect_request(request)))

    def connect(self) -> None:
        """Attach, and send the credentials and the watches, as many in one request as fit."""
        self.greet()
        self.driven.say(self.conn, self.behind())

    def behind(self) -> bytes:
        """The requests behind the attachment."""
        sets = [
            encode_request(XID_SET_WATCHES, SetWatches(self.last_zxid, tuple(self.watched[at : at + self.at_once])))
            for at in range(0, len(self.watched), self.at_once)
        ]
        return b"".join([LOGIN] * self.logs_in + sets)

    def frames(self) -> list[bytes]:
        """All frames that this connection was sent."""
        data, at, found = self.driven.output.get(self.conn, b""), 0, []
        while at < len(data):
            size = int.from_bytes(data[at : at + 4])
            found.append(data[at + 4 : at + 4 + size])
            at += 4 + size
        return found

    def take(self, upto: int | None = None) -> None:
        """Read this many frames, or all that have arrived."""
        frames = self.frames()[:upto]
        for one in frames[self.seen :]:
            if one is frames[0]:
                granted = decode_connect_response(one)
                self.session, self.password = granted.session_id, granted.password
                continue
            xid, zxid, _ = struct.unpack_from(">iqi", one)
            if zxid > 0 and not (self.java and xid in (XID_PING, XID_AUTH, XID_NOTIFICATION)):
                self.last_zxid = zxid
            if xid == XID_NOTIFICATION:
                path = one[28:].decode()
                self.heard.append(path)
                if path in self.watched:
                    self.watched.remove(path)
        self.seen = max(self.seen, len(frames))

    def cut(self, upto: int | None = None) -> None:
        """Break the connection."""
        self.take(upto)
        self.driven.replica.client_closed(self.conn, self.driven.now)
        self.driven.drain()


def begin(mover: Mover, size: int = 0) -> tuple[str, ...]:
    """Create znodes with names of this length, and watch them; returns their paths."""
    paths = tuple(path + "x" * size for path in PATHS)
    mover.driven.lead()
    mover.driven.connect(1)
    mover.driven.say(1, b"".join(encode_request(1, Create(path, b"", OPEN_ACL)) for path in paths))
    mover.connect()
    mover.driven.say(mover.conn, b"".join(encode_request(1, GetData(path, watch=True)) for path in paths))
    mover.take()
    mover.watched = list(paths)
    return paths


def change(driven: Driven, paths: tuple[str, ...]) -> None:
    """Write to all of them in one transaction."""
    driven.say(1, encode_request(2, Multi(tuple(SetData(path, b"new") for path in paths))))


@pytest.mark.parametrize("java", [False, True])
@pytest.mark.parametrize("logs_in", [False, True])
@pytest.mark.parametrize("at_once", [1, 100])
def test_a_change_during_a_move_is_heard_though_the_next_connection_breaks(
    at_once: int, *, logs_in: bool, java: bool
) -> None:
    """It may break behind the answer to the credentials, or between the answers to two parts of the watches.

    The size of a part does not tell whether more follow: Java's client sends its smallest part first.
    """
    for upto in range(10):
        mover = Mover(Driven(), java=java, logs_in=logs_in, at_once=at_once)
        paths = begin(mover)
        mover.cut()
        change(mover.driven, paths)
        mover.connect()
        mover.cut(upto)
        mover.connect()
        mover.take()
        assert sorted(set(mover.heard)) == sorted(paths), upto


@pytest.mark.parametrize("java", [False, True])
def test_each_event_of_a_transaction_is_heard_though_the_connection_breaks_between_them(*, java: bool) -> None:
    """The first event must not have a zxid that covers the others."""
    for more in range(4):
        mover = Mover(Driven(), java=java)
        paths = begin(mover)
        change(mover.driven, paths)
        mover.cut(mover.seen + more)
        mover.connect()
        mover.take()
        assert sorted(set(mover.heard)) == sorted(paths), more


def test_only_the_last_event_of_a_deletion_tells_its_zxid() -> None:
    """The znode and its parent change together, so only one event has the zxid, as newer clients show it."""
    mover = Mover(Driven())
    begin(mover)
    driven, conn = mover.driven, mover.conn
    driven.say(conn, encode_request(9, GetChildren("/", watch=True)))
    mover.take()
    before = len(mover.frames())
    driven.say(1, encode_request(3, Delete("/a")) + encode_request(4, SetData("/b", b"")))
    zxid = driven.replica.tree.zxid
    events = [struct.unpack_from(">iq", one) for one in mover.frames()[before:]]
    assert events == [(XID_NOTIFICATION, -1), (XID_NOTIFICATION, zxid - 1), (XID_NOTIFICATION, zxid)]


def test_a_ping_that_overtakes_credentials_and_watches_tells_nothing() -> None:
    """The credentials and watches wait while too many writes are under way, and the ping does not."""
    mover = Mover(Driven(options=ReplicaOptions(outbox_bytes_max=100_000)), logs_in=True)
    driven = mover.driven
    paths = begin(mover)
    mover.cut()
    change(driven, paths)
    mover.greet()
    driven.peer_hangs = True
    driven.say(1, encode_request(3, SetData("/", bytes(200_000))))
    assert driven.replica.frontend.overloaded
    driven.say(mover.conn, mover.behind() + frame(XID_PING, OP_PING))
    driven.wait(300 * MILLISECOND)
    assert len(mover.frames()) == 2, "the greeting, and the answer to the ping"
    mover.cut()
    driven.peer_goes_on()
    mover.connect()
    driven.wait(300 * MILLISECOND)
    mover.take()
    assert sorted(set(mover.heard)) == sorted(paths)
