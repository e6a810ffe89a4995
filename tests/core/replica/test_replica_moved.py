"""A session that is attached to another connection: what happens to the connection that had it."""

import pytest
from replica_alone import started

from synod.base import MILLISECOND, SECOND, Configuration, Member
from synod.core.replica import Replica
from synod.core.storage import Identity, MemoryFileSystem, Store, format_directory
from synod.wire import (
    OP_CLOSE_SESSION,
    OP_PING,
    XID_PING,
    ConnectRequest,
    ConnectResponse,
    decode_connect_response,
    encode_connect_request,
    frame,
    framed,
)

ONE = Configuration("c" * 32, (Member(1, "127.0.0.1:1"),))


class Cell:
    """A cell of one replica, and the answers of its clients."""

    def __init__(self) -> None:
        fs = MemoryFileSystem()
        format_directory(fs, "/data", Identity(1, 1, ONE))
        self.now = SECOND
        self.store: Store
        self.replica: Replica
        self.store, self.replica = started(fs, ONE, self.now)
        self.output: dict[int, bytes] = {}
        self.closed: dict[int, str] = {}
        self.run(2 * SECOND)

    def run(self, micros: int) -> None:
        until = self.now + micros
        while self.now < until:
            self.now += 10 * MILLISECOND
            self.replica.tick(self.now, 0)
            more = True
            while more:
                ready = self.replica.ready()
                more = ready.more or bool(ready.writes)
                for conn, data in ready.client_output:
                    self.output[conn] = self.output.get(conn, b"") + data
                self.closed.update(ready.client_closes)
                for write in ready.writes:
                    self.replica.persisted(write.id, self.now)

    def connect(self, conn: int, session: int = 0, password: bytes = bytes(16)) -> ConnectResponse:
        self.replica.client_opened(conn, self.now)
        request = ConnectRequest(0, 10_000, session, password)
        self.replica.client_data(conn, framed(encode_connect_request(request)), self.now)
        self.run(50 * MILLISECOND)
        return decode_connect_response(self.output[conn][4:])


@pytest.fixture
def cell() -> Cell:
    """A cell with two connections of one session, which is attached to the second."""
    cell = Cell()
    first = cell.connect(1)
    second = cell.connect(2, first.session_id, first.password)
    assert second.session_id == first.session_id
    assert cell.closed == {}
    return cell


def test_the_first_of_two_handles_learns_that_the_second_has_ended_their_session(cell: Cell) -> None:
    """It is closed only after the end of the session.

    Otherwise it would attach again before that, and take the session back.
    """
    cell.replica.client_data(2, frame(1, OP_CLOSE_SESSION), cell.now)
    cell.run(50 * MILLISECOND)
    assert set(cell.closed) == {1, 2}
    assert cell.replica.tree.sessions == {}


def test_a_connection_whose_session_has_moved_is_closed_when_it_speaks(cell: Cell) -> None:
    """None of its requests is done."""
    cell.replica.client_data(1, frame(XID_PING, OP_PING), cell.now)
    cell.run(50 * MILLISECOND)
    assert cell.closed == {1: "the session was attached elsewhere"}


def test_a_connection_whose_session_has_moved_does_not_stay(cell: Cell) -> None:
    """A client that is disconnected often would leave many of them."""
    cell.run(2 * SECOND)
    assert cell.closed == {1: "the session was attached elsewhere"}
