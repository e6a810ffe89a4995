"""A smaller, empty cell takes no client from the cell with the data: each row of the table in `replica/_cell_mark`."""

from dataclasses import replace

import pytest
from replica_driven import CELL, Driven

from synod.base import SECOND, Configuration
from synod.core.replica import ReplicaOptions
from synod.wire import (
    READ_ONLY_ALWAYS,
    ConnectRequest,
    ConnectResponse,
    decode_connect_response,
    encode_connect_request,
    framed,
)

ALONE = replace(CELL, members=CELL.members[:1])


class Single(Driven):
    """A cell of one replica. A veteran has the origin of `first_cell`."""

    def __init__(self, cell: Configuration = ALONE, *, disk: int = 7, is_veteran: bool = False) -> None:
        self.cell, self.is_veteran = cell, is_veteran
        super().__init__(disk=disk, options=ReplicaOptions(first_wait=0))
        self.wait(2 * SECOND)


def first_cell() -> Driven:
    leader = Driven()
    leader.lead()
    return leader


def response(cell: Driven, session: int = 0, password: bytes = bytes(16), read_only: int = 0) -> ConnectResponse | None:
    """Connect a client. Returns None if the replica closes the connection without a response."""
    conn = len(cell.replica.frontend.connections) + 1
    cell.replica.client_opened(conn, cell.now)
    cell.say(conn, framed(encode_connect_request(ConnectRequest(0, 4_000, session, password, read_only))))
    cell.wait(SECOND // 10)
    assert conn in cell.output or conn in cell.hung_up
    return decode_connect_response(cell.output[conn][4:]) if conn in cell.output else None


def follows(first: Driven, second: Driven) -> bool:
    """Whether the second cell tells a client of the first cell that its session has expired, and opens a new one."""
    old = response(first)
    resumed, opened = response(second, old.session_id + 100, old.password), response(second, 0, old.password)
    assert (resumed is None) == (opened is None)
    return resumed is not None and resumed.timeout_ms == 0 and opened.session_id != 0


def test_a_smaller_empty_cell_neither_expires_nor_opens_a_session() -> None:
    """The client keeps its session for the first cell. A new client is served."""
    second = Single()
    assert not follows(first_cell(), second)
    assert response(second).session_id


def test_a_read_only_client_does_not_read_the_empty_cell() -> None:
    """Its session has a marked password too."""
    first = first_cell()
    old = response(first, read_only=READ_ONLY_ALWAYS)
    assert response(Single(), 0, old.password, READ_ONLY_ALWAYS) is None


def test_clients_follow_a_restored_cell() -> None:
    """That holds even if it is smaller, and has the same id."""
    assert follows(first_cell(), Single(replace(ALONE, backup="ab" * 16)))


def test_clients_follow_a_cell_that_began_again_with_as_many_seats() -> None:
    """A development cell may lose its data at each start."""
    assert follows(Single(disk=8), Single())


def test_clients_stay_with_a_cell_that_has_shrunk() -> None:
    """It has the same origin."""
    assert follows(first_cell(), Single(is_veteran=True))


@pytest.mark.parametrize("password", [b"", b"\xff" * 6, b"\xff" * 16])
def test_other_passwords_are_no_obstacle(password: bytes) -> None:
    """They come from another cell id, an older version or ZooKeeper."""
    assert response(Single(), 0, password).session_id
