"""Holds client connections to the rights of their users. `_rights` says what the rights permit.

Rights belong to a connection, like identities. A connection that logs in as several users gets the limits of all of
them, so neither a second login nor a certificate widens them. A client that attaches to another session keeps its own.
When an operator changes a user's rights, the user's connections are closed. Their clients reconnect, keep their
sessions, and log in with the new rights. The connections of a revoked token are closed too. Their sessions are left to
time out, because a client may have a newer token, and trusts its locks until then. `_barred_sessions` keeps a client
from resuming a session whose locks it may no longer hold.

The frontend calls `refusal` only for connections with limits, so other clients pay nothing.

Read `logged_in`, then `refusal`, then `tick`.
"""

from typing import Final

from synod.base import SECOND, Micros
from synod.core.tree import Scanner, int32_at
from synod.wire import AUTH_TYPE_REASONS, OP_EXTENSION, OP_GET_EPHEMERALS, pack_string

from ._barred_sessions import BarredSessions
from ._client_reads import ClientReads
from ._connection import FORBIDDEN, Connection
from ._connection_table import HEAD, ConnectionTable
from ._login import Proof, is_revoked, rights_line
from ._ready import Ready

REPEAT_AFTER: Final = 600 * SECOND
"""Time after which a log line about the same user or address may be repeated."""

NOTED_MAX: Final = 20
"""Maximum number of log lines in that time. Clients need no login to cause them."""

PATH_BYTES_SHOWN: Final = 200


class Gate:
    """Refuses the requests that a user's rights do not permit, and logs what operators should know about logins."""

    def __init__(self, table: ConnectionTable, reads: ClientReads) -> None:
        self._table = table
        self._reads = reads
        self._users: dict[tuple[bytes, bytes, bytes], None] = {}  # name, `rights_line` and token's hash of each login
        self._barred = BarredSessions()
        self._checked_zxid = 0
        self._noted: dict[str, None] = {}
        self._noted_since: Micros = 0
        self._notes: list[str] = []
        self.has_work = False
        """Whether `tick` must be called."""

    def logged_in(self, c: Connection, proof: Proof, frame: bytes) -> None:
        """Let in a connection that has sent a user's token in this frame, and add that user's limits."""
        c.may_ask = self.has_work = True
        c.wants_reasons = int32_at(frame, HEAD.size) == AUTH_TYPE_REASONS
        user = (proof.user, rights_line(self._reads.tree, proof.user), proof.token_hash)
        if user not in c.users:
            c.users += (user,)
            self._users[user] = None
            if proof.rights is not None:
                c.limits += ((proof.user.decode(errors="replace"), proof.rights),)

    def admits(self, c: Connection, session: int) -> bool:
        """Whether a new connection may attach to a session."""
        return self._barred.admits(self._reads.tree, session, has_login=c.may_ask)

    def await_login(self, session: int) -> None:
        """Note that a session was attached, on any replica of a cell that requires a login."""
        self._barred.await_login(self._reads.tree.sessions[session])
        self.has_work = True

    def bars_session(self, c: Connection, proof: Proof) -> bool:
        """Bar the connection's session if it has a lock that this user could not release; return whether it was."""
        if proof.rights is None:
            return False
        path = self._barred.bar_beyond_rights(self._reads.tree, c.session, proof.user, proof.rights)
        if path is None:
            return False
        self.has_work = True
        user = proof.user.decode(errors="replace")
        self._note(
            f"barred {user}",
            f"the session of the client at {c.address} will expire, because it has the ephemeral znode {_shown(path)}, "
            f"and the user {user} {proof.rights.describe()}",
        )
        return True

    def refusal(self, c: Connection, op: int, frame: bytes) -> str:
        """Why the connection's users may not send this request; empty if all of them may."""
        session = self._reads.tree.sessions.get(c.session) if op in (OP_GET_EPHEMERALS, OP_EXTENSION) else None
        ephemerals = [] if session is None else list(session.ephemerals)
        for user, rights in c.limits:
            path = rights.refused(op, Scanner(frame, HEAD.size, len(frame)), ephemerals)
            if path is not None:
                shown = f" for {_shown(path)}" if path else ""
                self._note(
                    f"user {user}",
                    f"refused a request{shown} from {c.address}, because the user {user} {rights.describe()}. To "
                    f"change these rights, run `synod user set {user}`",
                )
                return rights.explain(user)
        return ""

    def refuse(self, c: Connection, frame: bytes, reason: str) -> None:
        """Answer a request with NOAUTH when it is its turn. Some ZooKeeper clients would reject a reply with a reason."""
        c.add_read(frame[: HEAD.size] + (pack_string(reason) if c.wants_reasons else b""), FORBIDDEN)
        self._reads.serve(c)

    def tried_sasl(self, c: Connection) -> None:
        """Log that a client wants SASL. ZooKeeper's clients report only that authentication has failed."""
        self._note(
            f"sasl {c.address}",
            f"the client at {c.address} tried SASL, which synod does not support. Turn SASL off in that client (in "
            "Java, with -Dzookeeper.sasl.client=false). If the cell requires a login, use a token or a certificate",
        )

    def _note(self, about: str, text: str) -> None:
        if self._reads.now - self._noted_since >= REPEAT_AFTER:
            self._noted, self._noted_since = {}, self._reads.now
        if about not in self._noted and len(self._noted) < NOTED_MAX:
            self._noted[about] = None
            self._notes.append(text)
            self.has_work = True

    def tick(self, out: Ready, now: Micros, *, can_log_in: bool) -> None:
        """Close the connections that have lost their access, and write the log lines.

        Args:
            out: takes the log lines.
            now: the time.
            can_log_in: see `BarredSessions.tick`.
        """
        tree = self._reads.tree
        if tree.zxid != self._checked_zxid:
            self._checked_zxid = tree.zxid
            self._close_outdated_logins()
        for session in self._barred.tick(tree, now, can_log_in=can_log_in):
            c = self._table.by_session.get(session)
            if c is not None and not c.may_ask:
                self._table.close(c, "the client has resumed a session, and has not logged in")
                self._note(
                    f"no login {c.address}",
                    f"the session of the client at {c.address} will expire, because the client has resumed it without "
                    "a login",
                )
        for text in self._notes:
            out.note("login", text)
        self._notes.clear()
        self.has_work = bool(self._users) or not self._barred.is_empty

    def _close_outdated_logins(self) -> None:
        """Close the connections whose token was revoked, or whose user's rights have changed, since they logged in."""
        tree = self._reads.tree
        for user in list(self._users):
            name, rights, token_hash = user
            if is_revoked(tree, name, token_hash):
                reason = "its token was revoked"
            elif rights_line(tree, name) != rights:
                reason = "the rights of its user have changed"
            else:
                continue
            del self._users[user]
            for c in list(self._table.connections.values()):
                if user in c.users:
                    self._table.close(c, reason)


def _shown(path: bytes) -> str:
    return repr(path[:PATH_BYTES_SHOWN].decode(errors="replace"))
