"""Ends the sessions that would keep locks for a client that has lost its access.

A session outlives its connections, and attaching to it needs only its password. So closing a connection frees no lock
of a client that comes back. A replica *bars* a session with ephemeral znodes in two cases:

    the client comes back                                  the session is barred
    -----------------------------------------------------  --------------------------------------------------
    as a user who may not delete one of those znodes       at that login, while the user keeps these rights
    without a login, in a cell that requires one           after its timeout, but at least `LOGIN_WAIT_MIN`

A barred session is not attached again: its client is told that it has expired. The session itself times out as usual.
Its client has stopped trusting its locks by then, so no lock has two holders.

Barring is not replicated. But each attachment and each login is in the log, so all replicas count the same wait, and
a client gains nothing by moving between them. A replica that restarts begins to count again.

Read `admits`, then `tick`.
"""

from typing import Final

from synod.base import CALLERS_PATH, MILLISECOND, SECOND, Micros
from synod.core.tree import SUPER, X509, Session, Tree
from synod.formats.services import REFUSALS_PATH

from ._login import is_user, rights_line
from ._rights import Rights

LOGIN_WAIT_MIN: Final = 10 * SECOND
"""Shortest wait for the login of a resumed session. Clients send theirs right after the handshake."""

CHECK_EVERY: Final = SECOND

_REPORTS: Final = (CALLERS_PATH.encode() + b"/", REFUSALS_PATH.encode() + b"/")
"""Reports for the dashboard grant nothing, so they are not worth the client's permitted locks."""


class BarredSessions:
    """Knows which sessions this replica must not attach."""

    def __init__(self) -> None:
        self._beyond_rights: dict[int, tuple[bytes, bytes]] = {}  # the user's name, and its `rights_line`
        self._without_login: dict[int, Micros] = {}  # how long each has been waited for
        self._checked_at: Micros = 0

    @property
    def is_empty(self) -> bool:
        """Whether `tick` has nothing to do."""
        return not self._beyond_rights and not self._without_login

    def admits(self, tree: Tree, session_id: int, *, has_login: bool) -> bool:
        """Whether a connection may attach to a session. It has a login already if it has shown a certificate."""
        session = tree.sessions.get(session_id)
        if session is None:
            return True  # the log decides, because this replica may be behind
        if self._is_beyond_rights(tree, session_id):
            return False
        return has_login or not self._is_login_overdue(session)

    def await_login(self, session: Session) -> None:
        """Note that a session was attached, on any replica. Attaching it again does not restart the wait."""
        if session.ephemerals:
            self._without_login.setdefault(session.id, 0)

    def bar_beyond_rights(self, tree: Tree, session_id: int, user: bytes, rights: Rights) -> bytes | None:
        """Bar the session if it has an ephemeral znode that the user may not delete, and return that znode's path."""
        session = tree.sessions.get(session_id)
        if session is None:
            return None
        for path in session.ephemerals:
            if not rights.may_write(path) and not path.startswith(_REPORTS):
                self._beyond_rights[session_id] = (user, rights_line(tree, user))
                return path
        return None

    def tick(self, tree: Tree, now: Micros, *, can_log_in: bool) -> list[int]:
        """Forget the sessions that have ended or logged in, and return those whose login is overdue.

        Args:
            tree: the state.
            now: the time.
            can_log_in: whether a login would be applied promptly. An outage does not count toward the wait.
        """
        if now - self._checked_at < CHECK_EVERY:
            return []
        self._checked_at = now
        for session_id in list(self._beyond_rights):
            if session_id not in tree.sessions:
                del self._beyond_rights[session_id]
        overdue = []
        for session_id in list(self._without_login):
            session = tree.sessions.get(session_id)
            if session is None or _has_login(tree, session):
                del self._without_login[session_id]
            elif self._is_login_overdue(session):
                overdue.append(session_id)
            elif can_log_in:
                self._without_login[session_id] += CHECK_EVERY  # however long this process has paused
        return overdue

    def _is_beyond_rights(self, tree: Tree, session_id: int) -> bool:
        barred = self._beyond_rights.get(session_id)
        return barred is not None and rights_line(tree, barred[0]) == barred[1]

    def _is_login_overdue(self, session: Session) -> bool:
        return self._without_login.get(session.id, 0) > max(session.timeout_ms * MILLISECOND, LOGIN_WAIT_MIN)


def _has_login(tree: Tree, session: Session) -> bool:
    """Whether the session's connection has shown a certificate or a token. Anyone can prove some `digest` identity."""
    for scheme, identity in session.identities:
        if scheme in (X509, SUPER) or (scheme == b"digest" and is_user(tree, identity)):
            return True
    return False
