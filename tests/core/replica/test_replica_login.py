"""Which clients may send requests where a login is required, and which pass every access list."""

import secrets
import struct
from dataclasses import replace

import pytest
from replica_driven import hello

from core.replica.replica_logins import APP, Cell, auth
from core.replica.replica_requests import PING, answers, create, get, put
from synod.base import SECOND
from synod.core.replica._login import USERS, digest_identity, token_hash, user_record
from synod.core.tree import X509_LEVEL
from synod.wire import (
    ERR_AUTH_FAILED,
    ERR_INVALID_ACL,
    ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH,
    OP_CLOSE_SESSION,
    OP_CREATE,
    XID_AUTH,
    XID_PING,
    framed,
)


def made(xid: int, path: bytes, data: bytes, scheme: bytes, identity: bytes) -> bytes:
    """A request to create a znode that only one identity may use."""
    acl = struct.pack(">iii", 1, 31, len(scheme)) + scheme + struct.pack(">i", len(identity)) + identity
    head = struct.pack(">iii", xid, OP_CREATE, len(path)) + path
    return framed(head + struct.pack(">i", len(data)) + data + acl + struct.pack(">i", 0))


@pytest.fixture
def cell() -> Cell:
    """A cell with the user `app`, whose tokens are `one` and `two`."""
    made_ = Cell()
    made_.comes(1, operator=True)
    record = user_record(digest_identity(b"app:one") or b"", [token_hash(b"one"), token_hash(b"two")])
    nobody = (b"digest", b"operators:-")
    said = made_.told(1, made(1, USERS, b"", *nobody) + made(2, USERS + b"/app", record, *nobody))
    assert said == [(1, 0), (2, 0)]
    return made_


@pytest.mark.parametrize("request_", [get(7), put(7), create(7, b"/x", 1)], ids=["read", "write", "create"])
def test_without_a_login_nothing_is_answered(cell: Cell, request_: bytes) -> None:
    """Only pings, credentials and the end of a session are.

    Any other request closes the connection, even an incomplete one.
    """
    cell.comes(2)
    cell.told(2, PING)
    cell.wait(SECOND)
    assert [xid for xid, _, _ in answers(cell, 2)] == [XID_PING]
    assert cell.told(2, request_[:16]) == [(7, ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH)]
    assert cell.hung_up == [2]
    cell.comes(3)
    assert cell.told(3, framed(struct.pack(">ii", 9, OP_CLOSE_SESSION))) == [(9, 0)]


def test_what_a_client_without_a_login_may_send_is_bounded(cell: Cell) -> None:
    """Its credentials go into the log, each of them."""
    cell.comes(2)
    cell.peer_hangs = True
    cell.replica.client_data(2, auth(b"eve:one") * 5_000, cell.now)
    assert cell.replica.frontend.connections[2].outstanding == cell.replica.options.outstanding_requests_max
    cell.peer_goes_on()
    cell.wait(SECOND)
    assert len(answers(cell, 2)) == 1 + 5_000, "and the greeting"


@pytest.mark.parametrize("token", [b"one", b"two"])
def test_a_user_logs_in_with_a_token(cell: Cell, token: bytes) -> None:
    """Requests in the same packet are served.

    Each token proves the same identity, so that access lists survive a new token.
    """
    cell.comes(2)
    mine = made(2, b"/mine", b"", b"auth", b"")
    assert cell.told(2, auth(b"app:" + token) + get(1) + mine) == [(XID_AUTH, 0), (1, 0), (2, 0)]
    assert cell.replica.tree.nodes[b"/mine"].acl.entries == ((31, b"digest", digest_identity(b"app:one")),)


def test_a_wrong_token_is_refused_and_an_unknown_name_is_no_login(cell: Cell) -> None:
    """Unknown names are identities of access lists, as with ZooKeeper, but no login."""
    cell.comes(2)
    assert cell.told(2, auth(b"app:three") + get(1)) == [(XID_AUTH, ERR_AUTH_FAILED)]
    cell.comes(3)
    assert cell.told(3, auth(b"eve:one") + get(1)) == [(XID_AUTH, 0), (1, ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH)]
    for name in (b"", b"/", b"app/", b"../users/app"):
        cell.comes(4)
        assert cell.told(4, auth(name + b":one") + get(1))[-1] == (1, ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH)
        cell.replica.client_closed(4, cell.now)


def test_the_name_of_a_removed_user_takes_passwords_and_no_tokens(cell: Cell) -> None:
    """Its first token would prove its identity again. Clients with a password may have had the name before it."""
    token = b"gone:" + secrets.token_urlsafe(32).encode()
    record = user_record(digest_identity(token) or b"", [])
    assert cell.told(1, made(3, USERS + b"/gone", record, b"digest", b"operators:-")) == [(3, 0)]
    cell.comes(2, APP)
    assert cell.told(2, auth(b"gone:password") + auth(token)) == [(XID_AUTH, 0), (XID_AUTH, ERR_AUTH_FAILED)]


def test_a_certificate_is_a_login_and_an_identity(cell: Cell) -> None:
    """Access lists may name its subject, and the scheme `auth` means it."""
    cell.comes(2, APP)
    assert cell.told(2, get(1) + made(2, b"/mine", b"", b"auth", b"")) == [(1, 0), (2, 0)]
    assert cell.replica.tree.nodes[b"/mine"].acl.entries == ((31, b"x509", APP.encode()),)
    cell.comes(3, "CN=other")
    assert cell.told(3, get(1, b"/mine")) == [(1, -102)]


def test_only_operators_make_and_see_users(cell: Cell) -> None:
    """All other clients are refused, even with a login."""
    cell.comes(2, APP)
    another = made(2, USERS + b"/eve", b"", b"world", b"anyone")
    assert cell.told(2, get(1, USERS + b"/app") + another) == [(1, -102), (2, -102)]
    cell.comes(3, operator=True)
    assert cell.told(3, get(1, USERS + b"/app")) == [(1, 0)]


def test_the_super_user_of_the_config_passes_every_access_list(cell: Cell) -> None:
    """As ZooKeeper's does. It has one reply, and is no login: its password may be guessed."""
    identity = (digest_identity(b"super:secret") or b"").decode()
    cell.replica.take_super_users([identity], cell.now)
    cell.comes(2)
    assert cell.told(2, auth(b"super:secret") + get(1)) == [(XID_AUTH, 0), (1, ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH)]
    cell.comes(3, APP)
    assert cell.told(3, get(1, USERS + b"/app") + auth(b"super:wrong") + get(2, USERS + b"/app")) == [
        (1, -102),
        (XID_AUTH, 0),
        (2, -102),
    ]
    assert cell.told(3, auth(b"super:secret") + get(3, USERS + b"/app")) == [(XID_AUTH, 0), (3, 0)]
    cell.replica.take_super_users([], cell.now)
    cell.comes(4, APP)
    assert cell.told(4, auth(b"super:secret") + get(1, USERS + b"/app")) == [(XID_AUTH, 0), (1, -102)]


def test_a_certificate_that_came_before_its_level_counts_from_then_on() -> None:
    """The first clients of a new cell come before all members have met."""
    cell = Cell(level=1)
    cell.comes(1, APP)
    assert cell.told(1, made(1, b"/x", b"", b"auth", b"")) == [(1, ERR_INVALID_ACL)]
    seen = cell.replica.paxos.ballot
    cell.meet(*(replace(hello(peer, seen, 1_000), feature_level=X509_LEVEL) for peer in (2, 3)))
    cell.wait(SECOND)
    assert cell.replica.tree.feature_level == X509_LEVEL
    assert cell.told(1, made(2, b"/x", b"", b"auth", b"")) == [(2, 0)]


def test_a_record_with_an_overlong_identity_proves_nothing(cell: Cell) -> None:
    """An operator may write it by hand. A session with many such identities would not fit into a snapshot."""
    record = user_record(b"x" * 1_000, [token_hash(b"one")])
    assert cell.told(1, made(3, USERS + b"/long", record, b"digest", b"operators:-")) == [(3, 0)]
    cell.comes(2)
    assert cell.told(2, auth(b"long:one")) == [(XID_AUTH, ERR_AUTH_FAILED)]
