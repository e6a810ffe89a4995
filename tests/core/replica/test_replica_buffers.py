"""Requests that have come and are not parsed yet: they stay unchanged, and delay no other client."""

import struct

import pytest
from replica_driven import Driven

from _cases import in_one_test
from synod.base import SECOND
from synod.core.replica import ReplicaOptions
from synod.core.replica._options import GROUP_BYTES_MAX
from synod.wire import (
    CREATE_EPHEMERAL,
    OP_AUTH,
    OP_CLOSE_SESSION,
    OP_PING,
    XID_AUTH,
    XID_PING,
    ConnectRequest,
    Create,
    Exists,
    SetData,
    encode_connect_request,
    encode_request,
    framed,
)

SMALL = ReplicaOptions(outbox_bytes_max=100_000)
PING = framed(struct.pack(">ii", XID_PING, OP_PING))


def answers(data: bytes) -> list[tuple[int, int]]:
    """The xid and the error of each answer."""
    found, at = [], 0
    while at < len(data):
        length, xid, _, err = struct.unpack_from(">iiqi", data, at)
        found.append((xid, err))
        at += 4 + length
    return found


def auth(scheme: bytes, secret: bytes) -> bytes:
    parts = [struct.pack(">i", len(part)) + part for part in (scheme, secret)]
    return framed(struct.pack(">iii", XID_AUTH, OP_AUTH, 0) + b"".join(parts))


def crowded(driven: Driven) -> None:
    """A replica whose outbox another client's write has filled, so that further writes wait."""
    driven.peer_hangs = True
    driven.say(1, encode_request(1, SetData("/", bytes(200_000))))
    assert driven.replica.frontend.overloaded


@in_one_test("offset", range(90, 150))
def test_a_value_that_waits_is_written_as_it_was_sent(offset: int) -> None:
    """A part of the value may look like a ping, and the value may wait several times."""
    driven = Driven(options=SMALL)
    driven.lead()
    driven.connect(1), driven.connect(2)
    driven.output.clear()
    for value in (bytes(100), bytes(offset) + PING + bytes(200)):
        crowded(driven)
        driven.say(2, encode_request(7, SetData("/", value)) + PING + encode_request(8, Exists("/")))
        driven.peer_goes_on()
        driven.wait(SECOND)
        assert sorted(answers(driven.output.pop(2))) == [(XID_PING, 0), (7, 0), (8, 0)]
        assert driven.replica.tree.nodes[b"/"].data == value


def test_pings_behind_writes_that_wait_are_taken_whatever_there_is_of_them() -> None:
    """They show that the client lives. Cutting out each one by itself once took a replica minutes."""
    driven = Driven(options=SMALL)
    driven.lead()
    driven.connect(1), driven.connect(2)
    driven.output.clear()
    crowded(driven)
    driven.say(2, encode_request(1, SetData("/", bytes(1_000_000))) + 20_000 * PING)
    driven.wait(SECOND)
    assert answers(driven.output[2]) == 20_000 * [(XID_PING, 0)]


def test_a_connection_that_breaks_within_a_value_ends_no_session() -> None:
    """The last bytes may look like the end of the session: its locks would pass on while the client holds them."""
    driven = Driven()
    driven.lead()
    driven.connect(1, 10_000)
    driven.say(1, encode_request(1, Create("/lock", b"", flags=CREATE_EPHEMERAL)))
    end = struct.pack(">iii", 8, 77, OP_CLOSE_SESSION)
    request = encode_request(2, SetData("/", 100 * end))
    driven.say(1, request[: request.index(end) + 50 * len(end)])
    driven.replica.client_closed(1, driven.now)
    driven.wait(SECOND)
    assert b"/lock" in driven.replica.tree.nodes


def test_reads_and_credentials_in_turns_do_not_stop_a_replica() -> None:
    """Each pair takes another turn of its cycle, and a client may send any number of pairs at once."""
    driven = Driven()
    driven.lead()
    driven.connect(1)
    driven.output.clear()
    driven.say(1, b"".join(encode_request(n, Exists("/")) + auth(b"ip", b"") for n in range(1, 501)))
    assert answers(driven.output[1]) == [one for n in range(1, 501) for one in ((n, 0), (XID_AUTH, 0))]


def test_a_small_write_does_not_wait_for_all_that_others_have_sent() -> None:
    """Connections take turns, with a limited size each."""
    greedy, outbox = 20, 4_000_000
    driven = Driven(options=ReplicaOptions(outbox_bytes_max=outbox))
    driven.lead()
    last = greedy + 1
    for conn in range(1, last + 1):
        driven.connect(conn)
    driven.peer_hangs = True
    for conn in range(1, last):
        driven.say(conn, 10 * encode_request(1, SetData("/", bytes(200_000))))
    driven.say(last, encode_request(1, SetData("/", b"small")))
    sizes: list[int] = []

    def observe(_slot: int, value: bytes) -> None:
        if not sizes or sizes[-1]:
            sizes.append(0 if b"small" in value else len(value))

    driven.replica.observer = observe
    driven.peer_goes_on()
    assert sizes[-1] == 0
    assert sum(sizes) <= 2 * (outbox + greedy * GROUP_BYTES_MAX)


@pytest.mark.parametrize("session", [0, 1 << 60])
def test_a_client_of_an_earlier_cell_is_told(session: int) -> None:
    """It has seen a later state than this cell has, and would wait forever for a replica that has it."""
    driven = Driven()
    driven.lead()
    driven.replica.client_opened(1, driven.now)
    driven.say(1, framed(encode_connect_request(ConnectRequest(1 << 61, 4_000, session, bytes(16)))))
    driven.wait(SECOND)
    given = struct.unpack_from(">iiiq", driven.output[1])[3]
    assert bool(given) == (session == 0)
    assert driven.hung_up == ([1] if session else [])


def test_a_client_that_has_seen_more_waits_for_a_replica_without_a_leader() -> None:
    """Only a quorum can tell whether there is a later state."""
    driven = Driven()
    driven.replica.client_opened(1, driven.now)
    driven.say(1, framed(encode_connect_request(ConnectRequest(1 << 61, 4_000, 1 << 60, bytes(16)))))
    driven.wait(SECOND)
    assert 1 not in driven.output
