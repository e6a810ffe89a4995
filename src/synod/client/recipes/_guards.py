"""Fencing token checks for the resource that a lock protects. Without them, a paused holder can still write.

The check must come first, in the same transaction as the reads and writes. Data read before the check may be stale, and
a write computed from it could overwrite another holder's update. Start with `SqliteGuard.transaction`.
Ref: Burrows 2006 s2.4 (a server checks that the sequencer is the most recent it has seen).
"""

from __future__ import annotations

import contextlib
import operator
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from synod.base import BadArguments, LocalProtocolError, NotApplied, call_locked

if TYPE_CHECKING:
    import sqlite3

TABLE: Final = "synod_fences"

TOKEN_MAX: Final = (1 << 63) - 1
"""Maximum token: tokens are zxids, which the protocol sends as signed 64-bit integers."""

_SAVEPOINT: Final = "synod_fence"

_DIGITS_MAX: Final = len(str(TOKEN_MAX))


class StaleToken(NotApplied):
    """The write was rejected because another client has acquired the lock since."""


def token_of(value: object, resource: str) -> int:
    """Return a fencing token as an int, also from a text of digits, such as `synod lock` puts into the environment.

    Raises:
        BadArguments: the value is something else. SQLite might sort it above all tokens, and refuse every later holder.
    """
    token: object = value
    if isinstance(value, str) and value.isascii() and value.isdecimal():
        token = int(value) if len(value) <= _DIGITS_MAX else None
    elif not isinstance(value, bool):
        with contextlib.suppress(TypeError):
            token = operator.index(value)  # type: ignore[arg-type]  # also accepts numpy's integers
    if not isinstance(token, int) or isinstance(token, bool) or abs(token) > TOKEN_MAX:
        raise BadArguments(
            f"a fencing token is a whole number, not {value!r}; nothing was written to {resource}: give the `fencing_token` of "
            f"the lock, or inside `synod lock` os.environ['SYNOD_FENCING_TOKEN']"
        )
    return token


class TokenGuard:
    """An in-memory, thread-safe check that rejects tokens below the highest one seen for each resource.

    Call `check` before reading the data from which a write is computed, and again with the write.
    """

    def __init__(self) -> None:
        self._highest: dict[str, int] = {}
        self._mutex = threading.Lock()

    def check(self, resource: str, token: int | str) -> None:
        """Accept a token, or refuse it.

        Raises:
            StaleToken: a higher token was seen; nothing was changed.
            BadArguments: it is no token; nothing was changed.
        """
        call_locked(self._mutex, self._check, resource, token_of(token, resource))

    def _check(self, resource: str, token: int) -> None:
        highest = self._highest.get(resource, token)
        if token < highest:
            raise StaleToken(f"token {token} for {resource} is stale: {highest} was seen; nothing was written")
        self._highest[resource] = token


class SqliteGuard:
    """A fencing token check in a SQLite database, in the same transaction as the write.

        guard = SqliteGuard(connection)
        with guard.transaction("sku-17", lock.fencing_token):    # StaleToken, if a later holder was here
            (stock,) = connection.execute("SELECT stock FROM items WHERE sku = 'sku-17'").fetchone()
            connection.execute("UPDATE items SET stock = ? WHERE sku = 'sku-17'", (stock - 1,))

    A token is an int, or a string of digits, such as `synod lock` sets in `os.environ["SYNOD_FENCING_TOKEN"]`.

    Args:
        connection: the database connection. The token table is created immediately, or by the first check if a
            transaction is open.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        if not connection.in_transaction:  # else the write would lock the database until that transaction ends
            self._make_table()

    def _make_table(self) -> None:
        self._connection.execute(
            f"CREATE TABLE IF NOT EXISTS {TABLE} (resource TEXT PRIMARY KEY, token INTEGER NOT NULL) WITHOUT ROWID"
        )

    @contextlib.contextmanager
    def transaction(self, resource: str, token: int | str) -> Iterator[sqlite3.Connection]:
        """Run the body in a transaction that has checked the token. All reads and writes belong into the body.

        The transaction is committed at the end, and rolled back when the body raises. Other writers wait until then.

        A connection with `autocommit=False` (Python 3.12) always has a transaction open, and this is the one that is used.
        So earlier writes that were not committed share its fate, also after a StaleToken: commit them first.

        Raises:
            StaleToken: a higher token was seen; nothing was changed, and the body does not run.
            BadArguments: it is no token; nothing was changed.
            LocalProtocolError: a transaction is open already; nothing was changed. Or the body has ended this one, by a
                commit, a rollback, `with connection:` or `executescript`. Then its writes before that are stored, or
                gone after a rollback, and its later writes may be stored without a check of the token.
            sqlite3.OperationalError: a statement of the body is still running, such as an INSERT with RETURNING whose
                rows were not all read; nothing was changed.
        """
        token = token_of(token, resource)
        connection = self._connection
        always_open = _autocommit(connection) is False
        if (
            not connection.in_transaction
        ):  # also with `autocommit=False`, after a ROLLBACK that the program has executed
            connection.execute("BEGIN IMMEDIATE")
        elif not always_open:
            raise LocalProtocolError(
                "a transaction is open already, and what it has read may be out of date; nothing was written: commit it first"
            )
        try:
            try:
                self.check(resource, token)
            except StaleToken as stale:
                if always_open:  # a rollback to a savepoint would keep other writers waiting
                    raise StaleToken(f"{stale}, and earlier writes that were not committed are rolled back") from None
                raise
            connection.execute(f"SAVEPOINT {_SAVEPOINT}")
            yield connection
            self._check_still_open(resource)
            if always_open:
                connection.commit()
            elif connection.in_transaction:
                connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:
                if always_open:
                    connection.rollback()  # which also begins the next transaction
                else:
                    connection.execute("ROLLBACK")
            raise

    def _check_still_open(self, resource: str) -> None:
        """Check that the transaction is still the one that has checked the token: only that one has the savepoint.

        Raises:
            LocalProtocolError: the body has ended that transaction.
        """
        import sqlite3

        try:
            self._connection.execute(f"RELEASE {_SAVEPOINT}")
        except sqlite3.OperationalError as error:
            if "no such savepoint" not in str(error):
                raise
            raise LocalProtocolError(
                f"the body has ended the transaction that had checked the token of {resource}; its writes before that are "
                f"stored after a commit, and gone after a rollback; its later writes may be stored without a check: use no "
                f"commit(), rollback(), `with connection:` or executescript() in the body, and raise an error to roll back"
            ) from error

    def check(self, resource: str, token: int | str) -> None:
        """Accept a token, or refuse it; call this first in the transaction that reads and writes.

        Raises:
            StaleToken: a higher token was seen; roll back.
            BadArguments: it is no token; nothing was changed.
            LocalProtocolError: no transaction is open, and this connection begins none by itself, so the check would
                protect nothing.
        """
        token = token_of(token, resource)
        begins_none = self._connection.isolation_level is None or _autocommit(self._connection) is True
        if begins_none and not self._connection.in_transaction:
            raise LocalProtocolError(
                "a token is checked in the transaction that writes, and none is open; nothing was written: use "
                "SqliteGuard.transaction, or BEGIN IMMEDIATE"
            )
        import sqlite3  # only here: every program that uses a lock imports this module, and few use SQLite

        take = (
            f"INSERT INTO {TABLE} (resource, token) VALUES (?, ?) "  # noqa: S608 -- a constant
            # Version 0.1.0 could store a text or blob, which sorts after all integers: replace it.
            f"ON CONFLICT (resource) DO UPDATE SET token = excluded.token "
            f"WHERE excluded.token >= token OR typeof(token) IN ('text', 'blob')"
        )
        try:
            taken = self._connection.execute(take, (resource, token))
        except sqlite3.OperationalError as error:
            if "no such table" not in str(error):
                raise
            self._make_table()
            taken = self._connection.execute(take, (resource, token))
        if taken.rowcount != 1:
            raise StaleToken(
                f"token {token} for {resource} is stale: a higher one was seen (if this persists with a newly acquired lock, "
                f"it came from another cell: delete its row from {TABLE}); nothing was written"
            )


def _autocommit(connection: sqlite3.Connection) -> object:
    """Return the connection's `autocommit`: True, False, or another value for the behaviour before Python 3.12.

    There the first write begins a transaction, unless `isolation_level` is None.
    """
    return getattr(connection, "autocommit", None)
