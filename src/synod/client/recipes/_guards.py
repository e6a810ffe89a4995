"""Fencing token checks for the resource that a lock protects. Without them, a paused holder can still write.

The check must come first, in the same transaction as the reads and writes. Data read before the check may be stale, and
a write computed from it could overwrite another holder's update. Start with `SqliteGuard.transaction`.
Ref: Burrows 2006 s2.4 (a server checks that the sequencer is the most recent it has seen).
"""

import contextlib
import operator
import threading
from collections.abc import Iterator
from typing import Final
lazy import sqlite3

from synod.base import BadArguments, LocalProtocolError, NotApplied

TABLE: Final = "synod_fences"

TOKEN_MAX: Final = (1 << 63) - 1
"""Maximum token: tokens are zxids, which the protocol sends as signed 64-bit integers."""

_SAVEPOINT: Final = "synod_fence"

_DIGITS_MAX: Final = len(str(TOKEN_MAX))


class StaleToken(NotApplied):
    """The write was rejected because the resource has seen a higher fencing token.

    Another client has acquired the lock or taken over the key. Nothing was written. Stop working on the resource.

    Example:
        ```python
        try:
            guard.check("report", lock.fencing_token)
        except synod.StaleToken:
            print("another process has taken over")
        ```
    """


def token_of(value: object, resource: str) -> int:
    """Validate a fencing token, and convert it to an integer.

    Args:
        value: An integer, or a string of digits such as `SYNOD_FENCING_TOKEN` under `synod lock`.
        resource: The name of the protected resource, for the error message.

    Returns:
        The token.

    Raises:
        BadArguments: The value is not a token. SQLite could sort such a value above all tokens, and would then reject
            every later holder.
    """
    token: object = value
    if isinstance(value, str) and value.isascii() and value.isdecimal():
        token = int(value) if len(value) <= _DIGITS_MAX else None
    elif not isinstance(value, bool):
        with contextlib.suppress(TypeError):
            token = operator.index(value)  # type: ignore[arg-type]  # also accepts numpy's integers
    if not isinstance(token, int) or isinstance(token, bool) or abs(token) > TOKEN_MAX:
        raise BadArguments(
            f"A fencing token must be an integer, got {value!r}. Nothing was written to {resource}. Pass the lock's "
            "`fencing_token`, or os.environ['SYNOD_FENCING_TOKEN'] under `synod lock`."
        )
    return token


class TokenGuard:
    """An in-memory, thread-safe check that rejects fencing tokens below the highest one seen for each resource.

    Call `check` before you read the data from which you compute a write, and again together with the write. The guard
    forgets its tokens when the process exits.

    Example:
        ```python
        guard = synod.TokenGuard()
        guard.check("report", 57)
        guard.check("report", 41)  # raises StaleToken
        ```
    """

    def __init__(self) -> None:
        self._highest: dict[str, int] = {}
        self._mutex = threading.Lock()

    def check(self, resource: str, token: int | str) -> None:
        """Record a fencing token, or reject it if a higher token was seen.

        Args:
            resource: The name of the protected resource.
            token: The fencing token, as an integer or a string of digits.

        Raises:
            StaleToken: A higher token was seen. Nothing was changed.
            BadArguments: `token` is not a token. Nothing was changed.
        """
        token = token_of(token, resource)
        with self._mutex:
            highest = self._highest.get(resource, token)
            if token < highest:
                raise StaleToken(
                    f"Fencing token {token} for {resource} is stale: {highest} was seen. Nothing was written."
                )
            self._highest[resource] = token


class SqliteGuard:
    """A fencing token check in a SQLite database, in the same transaction as the write.

    `synod.fenced` does the same for more databases, and also applies retried requests only once.

    Both use the table `synod_fences`, so you can switch while processes of both kinds are running.

    Example:
        ```python
        guard = synod.SqliteGuard(connection)
        with guard.transaction("sku-17", lock.fencing_token):
            connection.execute("UPDATE items SET stock = stock - 1 WHERE sku = 'sku-17'")
        ```

    Args:
        connection: The database connection. The table `synod_fences` is created immediately, or by the first check if a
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
        """Run a block in a transaction that has checked the fencing token. Do all reads and writes inside the block.

        The transaction commits when the block ends, and rolls back if the block raises. Other writers wait until then.

        A connection with `autocommit=False` always has an open transaction, and the block uses it.
        Earlier uncommitted writes are then committed or rolled back with the block, even after `StaleToken`, so commit
        them first.

        Args:
            resource: The name of the protected data, such as `sku-17`.
            token: The fencing token, as an integer or a string of digits.

        Yields:
            The connection.

        Raises:
            StaleToken: A higher token was seen. Nothing was changed, and the block does not run.
            BadArguments: `token` is not a token. Nothing was changed.
            LocalProtocolError: A transaction was already open, and nothing was changed. Also raised if the block ended
                the transaction with a commit, a rollback, `with connection:` or `executescript`. Its earlier writes are
                then stored, or gone after a rollback, and its later writes may be stored without a token check.
            sqlite3.OperationalError: A statement of the block is still running, such as an INSERT with RETURNING whose
                rows were not all read. Nothing was changed.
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
                "A transaction is already open, and the data that it has read may be out of date. Nothing was "
                "written. Commit it first."
            )
        try:
            try:
                self.check(resource, token)
            except StaleToken as stale:
                if always_open:  # a rollback to a savepoint would keep other writers waiting
                    raise StaleToken(f"{stale} Earlier uncommitted writes were rolled back.") from None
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
        try:
            self._connection.execute(f"RELEASE {_SAVEPOINT}")
        except sqlite3.OperationalError as error:
            if "no such savepoint" not in str(error):
                raise
            raise LocalProtocolError(
                f"The block has ended the transaction that checked the fencing token for {resource}. Its earlier "
                "writes are stored if it committed, and gone if it rolled back. Its later writes may be stored "
                "without a token check. Do not use commit(), rollback(), `with connection:` or executescript() in "
                "the block. To roll back, raise an exception."
            ) from error

    def check(self, resource: str, token: int | str) -> None:
        """Record a fencing token in your own transaction, or reject it. Call this before you read or write.

        Args:
            resource: The name of the protected data, such as `sku-17`.
            token: The fencing token, as an integer or a string of digits.

        Raises:
            StaleToken: A higher token was seen. Roll the transaction back.
            BadArguments: `token` is not a token. Nothing was changed.
            LocalProtocolError: No transaction is open, and this connection does not start one automatically, so the
                check would protect nothing.
        """
        token = token_of(token, resource)
        begins_none = self._connection.isolation_level is None or _autocommit(self._connection) is True
        if begins_none and not self._connection.in_transaction:
            raise LocalProtocolError(
                "The fencing token must be checked in the transaction that writes, but none is open. Nothing was "
                "written. Use SqliteGuard.transaction, or run BEGIN IMMEDIATE first."
            )
        take = (
            f"INSERT INTO {TABLE} (resource, token) VALUES (?, ?) "  # noqa: S608 -- a constant
            # A stored token can be a text or blob, which sorts after all integers: replace it.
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
                f"Fencing token {token} for {resource} is stale: a higher token was seen. Nothing was written. If "
                "this persists with a newly acquired lock, the stored token came from another cell: delete its row "
                f"from {TABLE}."
            )


def _autocommit(connection: sqlite3.Connection) -> object:
    """Return the connection's `autocommit`: True, False, or another value for the legacy behavior.

    There the first write begins a transaction, unless `isolation_level` is None.
    """
    return connection.autocommit
