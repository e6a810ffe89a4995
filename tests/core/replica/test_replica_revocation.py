"""A client that has lost its access loses its connections and its locks, however it comes back. Others notice nothing."""

from itertools import count

import pytest

from core.replica.replica_logins import APP, auth
from core.replica.replica_users import INSIDE, OPERATOR, OUTSIDE, RIGHTS, Users, login, record
from synod.base import SECOND
from synod.core.replica import READ, USERS, WRITE, Rights, token_hash
from synod.wire import (
    OP_PING,
    READ_ONLY_ALWAYS,
    XID_AUTH,
    XID_PING,
    ConnectRequest,
    Create,
    Delete,
    SetData,
    decode_connect_response,
    encode_connect_request,
    frame,
    framed,
)

PING = frame(XID_PING, OP_PING, b"")
LOCK = f"{OUTSIDE}/lock"
USER = f"{USERS.decode()}/free"
HOLDER = 2
TIMEOUT_S = 12
REMOVED = record("free", None).partition(b"\n")[0]


class Held(Users):
    """A cell in which the user `free` has an ephemeral znode."""

    def __init__(self, path: str = LOCK) -> None:
        super().__init__()
        self.path = path.encode()
        self.numbers = count(10)
        assert self.errors(OPERATOR, Create("/callers")) == [0]
        self.again = self.connects(HOLDER, ConnectRequest(0, TIMEOUT_S * 1000, 0, bytes(16)))
        assert self.told(HOLDER, login("free")) == [(XID_AUTH, 0)]
        assert self.errors(HOLDER, Create(path, flags=1)) == [0]

    @property
    def is_held(self) -> bool:
        return self.path in self.replica.tree.nodes

    def changes(self, request: SetData | Delete) -> None:
        assert self.errors(OPERATOR, request) == [0]
        self.passes(1)

    def passes(self, seconds: int, *pinging: int) -> None:
        for _ in range(seconds):
            for conn in (OPERATOR, *pinging):
                self.say(conn, PING)
            self.wait(SECOND)

    def resumes(self, certificate: str = "") -> int | None:
        """Return a new connection to the holder's session; None if the client is told that it has expired."""
        conn = next(self.numbers)
        self.replica.client_opened(conn, self.now, "10.0.0.9")
        if certificate:
            self.replica.client_proved(conn, certificate, False, self.now)
        self.say(conn, framed(encode_connect_request(self.again)))
        return conn if decode_connect_response(self.output.pop(conn)[4:]).timeout_ms else None


def with_tokens(*tokens: bytes) -> SetData:
    return SetData(USER, b"\n".join([REMOVED, *(token_hash(token).encode() for token in tokens)]))


@pytest.mark.parametrize(
    "revocation",
    [SetData(USER, REMOVED), with_tokens(b"third", b"second"), Delete(USER)],
    ids=["removed", "renewed twice", "deleted"],
)
def test_a_revoked_token_loses_its_connections_and_then_its_locks(revocation) -> None:
    """The lock stays for the session's timeout, because its holder trusts it for so long."""
    cell = Held()
    cell.logs_in(3, "free", read_only=READ_ONLY_ALWAYS)
    cell.logs_in(4, "shop")
    cell.comes(5)
    assert cell.told(5, auth(b"free:token", b"x509")) == [(XID_AUTH, 0)]
    cell.changes(revocation)
    assert sorted(cell.hung_up) == [HOLDER, 3, 5]
    cell.passes(TIMEOUT_S - 2)
    assert cell.is_held
    cell.passes(3)
    assert not cell.is_held


def test_a_renewal_closes_nothing_and_a_newer_token_continues_the_session() -> None:
    cell = Held()
    cell.changes(with_tokens(b"second", b"token"))
    assert cell.hung_up == []
    cell.changes(with_tokens(b"third", b"second"))
    conn = cell.resumes()
    assert cell.told(conn, auth(b"free:second")) == [(XID_AUTH, 0)]
    cell.passes(3 * TIMEOUT_S, conn)
    assert (cell.is_held, cell.hung_up) == (True, [HOLDER])
    assert cell.resumes() is not None


@pytest.mark.parametrize("first", [b"", auth(b"anyone:password"), auth(b"free:password")], ids=["none", "other", "own"])
def test_pings_without_a_login_keep_no_lock(first: bytes) -> None:
    """A `digest` password that is no token is no login, even with the removed user's name."""
    cell = Held()
    cell.changes(SetData(USER, REMOVED))
    conn = cell.resumes()
    cell.say(conn, first)
    cell.passes(TIMEOUT_S - 1, conn)
    assert conn not in cell.hung_up
    cell.passes(6, conn)
    assert conn in cell.hung_up
    assert (cell.resumes(), cell.is_held) == (None, True)
    cell.passes(TIMEOUT_S + 1)
    assert not cell.is_held
    assert any("resumed it without a login" in note for note in cell.notes)


def test_reconnecting_again_and_again_keeps_no_lock() -> None:
    """Each attachment renews the session. A client that retries its revoked token behaves like this."""
    cell = Held()
    cell.changes(with_tokens(b"third", b"second"))
    for _ in range(2 * TIMEOUT_S + 6):
        if (conn := cell.resumes()) is not None:
            cell.say(conn, login("free"))
        cell.passes(1)
    assert not cell.is_held


def test_a_connection_that_breaks_before_its_login_costs_no_session() -> None:
    """That happens repeatedly here, and the waits do not add up."""
    cell = Held()
    for _ in range(4):
        cell.replica.client_closed(cell.resumes(), cell.now)
        cell.passes(TIMEOUT_S - 1)
        conn = cell.resumes()
        assert cell.told(conn, login("free")) == [(XID_AUTH, 0)]
        cell.passes(2, conn)
    assert cell.is_held


def test_an_outage_does_not_count_toward_the_wait_for_a_login(monkeypatch) -> None:
    """The replica hears no peer here. It would report an expiry at once, while an attachment waits for a majority."""
    cell = Held()
    cell.replica.client_closed(cell.resumes(), cell.now)
    monkeypatch.setattr(cell, "_vote", lambda _: None)
    cell.wait(3 * TIMEOUT_S * SECOND)
    cell.replica.client_opened(3, cell.now, "10.0.0.9")
    cell.say(3, framed(encode_connect_request(cell.again)))
    assert (cell.is_held, cell.output.get(3)) == (True, None)


def test_a_certificate_is_a_login_for_a_resumed_session() -> None:
    cell = Held()
    conn = cell.resumes(APP)
    cell.passes(3 * TIMEOUT_S, conn)
    assert conn not in cell.hung_up
    assert cell.resumes() is not None


@pytest.mark.parametrize("rights", [Rights(READ), RIGHTS["shop"]], ids=["read-only", "other paths"])
def test_a_lock_that_its_user_can_no_longer_release_ends_with_the_session(rights: Rights) -> None:
    """The client learns that the session has expired while the lock is still taken, so there is no second holder."""
    cell = Held()
    cell.changes(SetData(USER, record("free", rights)))
    conn = cell.resumes()
    assert (cell.told(conn, login("free")), conn in cell.hung_up) == ([], True)
    assert (cell.resumes(), cell.resumes(APP), cell.is_held) == (None, None, True)
    cell.passes(TIMEOUT_S + 1)
    assert not cell.is_held
    assert any(f"will expire, because it has the ephemeral znode '{LOCK}'" in note for note in cell.notes)
    assert cell.logs_in(3, "free").session_id != cell.again.session_id


@pytest.mark.parametrize("path", [f"{INSIDE}/lock", "/callers/report"], ids=["a permitted lock", "a report"])
def test_narrower_rights_keep_other_sessions(path: str) -> None:
    cell = Held(path)
    cell.changes(SetData(USER, record("free", Rights(WRITE, (INSIDE,)))))
    conn = cell.resumes()
    assert cell.told(conn, login("free")) == [(XID_AUTH, 0)]
    cell.passes(3 * TIMEOUT_S, conn)
    assert cell.is_held


def test_a_session_continues_if_its_rights_return_in_time() -> None:
    cell = Held()
    cell.changes(SetData(USER, record("free", Rights(READ))))
    assert cell.told(cell.resumes(), login("free")) == []
    cell.changes(SetData(USER, record("free", None)))
    assert cell.told(cell.resumes(), login("free")) == [(XID_AUTH, 0)]


def test_the_replica_forgets_barred_sessions() -> None:
    cell = Held()
    cell.changes(SetData(USER, record("free", Rights(READ))))
    assert cell.told(cell.resumes(), login("free")) == []
    cell.passes(TIMEOUT_S + 3)
    assert not cell.replica.frontend.gate.has_work
