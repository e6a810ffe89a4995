"""A transaction that stays open in the database, while Django's connection believes that it has committed.

Django's connection keeps its own view: it is in autocommit mode, or in an `atomic` block. So `durable=True`, `select_for_update`
and a caught `IntegrityError` behave as they do without synod. A private copy of that connection, the *twin*, shares its driver's
connection, knows the true state, and may be used in any thread.
"""

# ruff: noqa: ANN401 -- objects of Django

import contextlib
import copy
import sys
import threading
import uuid
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from ._postgres import Settings
from ._sqlite import FetchedCursor, add_tables, has_violations, keeping_sequences
from ._statements import Effect

BROKEN: Final = (
    "Django's database has lost the rows that synod was holding, because its connection broke, or because the "
    "transaction was aborted or rolled back outside `cursor.execute`"
)

_HELD: Final = "synod_held"
"""The attribute of a connection whose driver's connection has a held transaction."""

_IS_TWIN: Final = "synod_is_twin"

_MARK: Final = "synod_mark"
"""The savepoint that stands for the latest commit."""

_ATTEMPT: Final = "synod_attempt"
"""The savepoint before the attempt's first statement in a transaction."""

_OWN_CURSOR: Final = "synod_own_cursor"
"""The attribute in which Django's cursor keeps its driver's cursor, while another stands in for it."""

_SETTINGS: Final = "synod_settings"
"""The attribute of a connection that has a hash of its `SET` statements."""

_IDLE: Final = 0
_OPEN: Final = (1, 2)
"""States of a connection in libpq: without a transaction, and running a statement or waiting in a transaction."""

_lending: Final = threading.Lock()


class Twin:
    """Runs statements on the driver's connection of a Django connection, unseen by the application and by the patches."""

    def __init__(self, connection: Any) -> None:
        twin = self.connection = copy.copy(connection)
        twin.in_atomic_block = twin.needs_rollback = twin.health_check_enabled = False
        twin.savepoint_ids, twin.atomic_blocks, twin.run_on_commit, twin.execute_wrappers = [], [], [], []
        twin.queries_log = deque(maxlen=twin.queries_limit)
        twin.inc_thread_sharing()
        setattr(twin, _IS_TWIN, True)

    @staticmethod
    def is_twin(connection: Any) -> bool:
        """Return whether a connection is the private copy of another."""
        return hasattr(connection, _IS_TWIN)

    def run(self, *statements: str) -> None:
        """Run statements without values."""
        with self.connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)

    def begin_attempt(self) -> None:
        """Mark where the attempt begins in the open transaction."""
        self.run(f"SAVEPOINT {_ATTEMPT}")

    def begin_block(self) -> None:
        """Begin the transaction of a block that Django has entered already."""
        self.connection.set_autocommit(False, force_begin_transaction_with_broken_autocommit=True)

    def undo_attempt(self) -> None:
        """Undo the statements since `begin_attempt`, and leave the transaction open."""
        with keeping_sequences(self.connection):
            self.run(f"ROLLBACK TO SAVEPOINT {_ATTEMPT}")


def note_setting(connection: Any, statement: object) -> None:
    """Note that a connection has run a statement that sets something, or with None that it is new."""
    earlier = getattr(connection, _SETTINGS, None)
    setattr(connection, _SETTINGS, None if statement is None else hash((earlier, repr(statement))))


def reset_cursor(cursor: Any) -> None:
    """Give Django's cursor its own driver's cursor back, before its next statement."""
    cursor.cursor = vars(cursor).pop(_OWN_CURSOR, cursor.cursor)


def _replace_cursor(cursor: Any, other: object) -> None:
    vars(cursor).setdefault(_OWN_CURSOR, cursor.cursor)
    cursor.cursor = other


class HeldTransaction:
    """The transaction of a connection, which `begin` takes over or begins. Its caller serializes the calls of its methods.

    Attributes:
        holder: the attempt's `HeldSql`.
        vendor: Django's name for the kind of database.
        effects: of the isolation level, and of the statements that Django regards as committed.
    """

    def __init__(self, connection: Any, holder: object) -> None:
        self.holder, self.vendor, self.effects = holder, connection.vendor, Effect.NONE
        if self.vendor == "sqlite":
            with connection.wrap_database_errors:
                add_tables(connection)
        self._owner, self._twin, self._driver = connection, Twin(connection), connection.connection
        self._has_mark = False
        self._witness: object = None
        self._was_committed: bool | None = None  # PostgreSQL's answer, because asking may begin another transaction
        if self.vendor == "postgresql":
            self.effects, self._check = Settings.of(self._twin.connection)
        elif self.vendor == "mysql" and connection.isolation_level != "read committed":
            self.effects = Effect.LINGERS

    def begin(self) -> None:
        """Begin to hold, and leave a witness that tells whether somebody else has committed the transaction."""
        if self._twin.connection.autocommit:
            self._twin.run("BEGIN")
            if self.vendor == "sqlite":
                self._twin.begin_attempt()
        self._has_mark = False
        setattr(self._owner, _HELD, self)
        if self.vendor == "sqlite":
            self._witness = uuid.uuid4().hex
            self._driver.execute("REPLACE INTO temp.synod_witness VALUES (1, ?)", [self._witness])
        elif self.vendor == "postgresql":
            self._witness = self._ask("SELECT CASE WHEN NOT pg_is_in_recovery() THEN pg_current_xact_id()::text END")

    def _ask(self, query: str, *values: object) -> Any:
        """Return the value of a query. This uses the driver, because Django refuses to run on an event loop."""
        with contextlib.closing(self._driver.cursor()) as cursor:
            cursor.execute(query, values)
            return cursor.fetchone()[0]

    @property
    def is_intact(self) -> bool:
        """Whether the transaction can still commit. Code that uses the driver's connection may have aborted or ended it."""
        if self.vendor == "postgresql":
            return self._was_committed is None and self._driver.info.transaction_status in _OPEN
        with contextlib.suppress(self._owner.Database.Error):  # it is closed
            return self.vendor != "sqlite" or bool(self._driver.in_transaction)
        return False

    @property
    def was_committed(self) -> bool:
        """Whether code that uses the driver's connection has committed the transaction."""
        if self.is_intact:
            return False
        with contextlib.suppress(self._owner.Database.Error):
            if self.vendor == "sqlite":
                return bool(self._ask("SELECT count(*) FROM temp.synod_witness WHERE token = ?", self._witness))
            if self._was_committed is None and self._driver.info.transaction_status == _IDLE:
                self._was_committed = self._ask("SELECT pg_xact_status(%s::xid8) = 'committed'", self._witness)
        return bool(self._was_committed)

    def can_take(self, effects: Effect) -> bool:
        """Return whether a statement works the same although its transaction has begun already."""
        follows_write = Effect.BEGINS in effects and Effect.WRITES in self.effects
        return not (follows_write or Effect.ISOLATES in effects)

    def has_settings_of(self, connection: Any) -> bool:
        """Return whether a connection's statements would have the same role and settings in this transaction."""
        if connection is self._owner:
            return True
        is_alike = getattr(connection, _SETTINGS, None) == getattr(self._twin.connection, _SETTINGS, None)
        return is_alike and Effect.SETS not in self.effects

    @staticmethod
    def of(connection: Any) -> HeldTransaction | None:
        """Return the transaction that is open on the driver's connection of a connection."""
        return getattr(connection, _HELD, None)

    def detach(self) -> None:
        """Keep the driver's connection, and let its owner open another. The owner is closed, or serves another request."""
        with _lending:
            if self.of(self._owner) is self:
                delattr(self._owner, _HELD)
                self._owner.connection = None

    def adopt(self, cursor: Any) -> None:
        """Move a cursor into this transaction, if it is that of another thread."""
        if cursor.db.connection is not self._driver:
            _replace_cursor(cursor, self._twin.connection.create_cursor(getattr(cursor.cursor, "name", None)))

    @contextlib.contextmanager
    def alone(self, cursor: Any, effects: Effect) -> Iterator[None]:
        """Surround a statement that runs as in autocommit mode: if it fails, the earlier statements stay."""
        if not effects and self.vendor != "postgresql":  # there, any error aborts the transaction
            yield
            return
        self.mark()
        try:
            yield
            if self.vendor == "sqlite" and cursor.cursor.description is not None:
                with cursor.db.wrap_database_errors:
                    _replace_cursor(cursor, FetchedCursor(cursor.cursor))
            self.confirm(effects)
        except BaseException:
            if self.vendor != "sqlite":
                self.return_to_mark()
            elif self.is_intact:  # SQLite has undone the statement itself, as far as it should: `OR FAIL` keeps a part
                if has_violations(self._twin.connection):
                    self.return_to_mark()
                self.effects |= effects & Effect.WRITES
            elif not self.effects:  # `OR ROLLBACK` has ended a transaction that had nothing else
                self.begin()
            raise

    def one_by_one[T](self, rows: Iterable[T]) -> Iterator[T]:
        """Yield the values of `executemany`, and keep each row, as SQLite does in autocommit mode."""
        for row in rows:
            yield row
            self.confirm(Effect.WRITES)
            self._driver.execute(f"RELEASE SAVEPOINT {_MARK}")  # as `mark` does, without the cost of Django's cursor
            self._driver.execute(f"SAVEPOINT {_MARK}")

    def mark(self) -> None:
        """Keep the statements so far. The old mark is released only now, because SQLite cannot while rows are unfetched."""
        if self._has_mark:
            self._twin.run(f"RELEASE SAVEPOINT {_MARK}")
        self._twin.run(f"SAVEPOINT {_MARK}")
        self._has_mark = True

    def return_to_mark(self) -> None:
        """Undo the statements since `mark`."""
        self._twin.run(f"ROLLBACK TO SAVEPOINT {_MARK}")

    def has_written_since_mark(self) -> bool:
        """Ask PostgreSQL, where a savepoint gets an ID of its own with its first write."""
        ids = self._ask("SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'")
        return bool(ids > 1)

    def confirm(self, effects: Effect) -> None:
        """Raise the error that a commit of the latest statements would raise, or else note their effects.

        Django defers its foreign keys, and a savepoint does not check those.
        """
        if Effect.WRITES in effects:
            if self.vendor == "postgresql":
                self._twin.run(self._check)
            elif self.vendor == "sqlite" and has_violations(self._twin.connection):
                raise sys.modules["django.db"].IntegrityError("FOREIGN KEY constraint failed")
        self.effects |= effects

    def end(self, *, is_lost: bool) -> None:
        """Commit or roll back, and give the driver's connection back."""
        twin = self._twin.connection
        try:
            is_open = not self.was_committed
            if is_open and not is_lost and not self.is_intact:  # PostgreSQL would confirm the COMMIT, and roll back
                raise sys.modules["django.db"].InternalError(BROKEN)
            if is_open and is_lost and self.vendor == "sqlite":
                self._twin.undo_attempt()
            commits = not is_lost or self.vendor == "sqlite"  # its sequences
            if twin.autocommit:
                if is_open:
                    self._twin.run("COMMIT" if commits else "ROLLBACK")
            else:
                (twin.commit if commits else twin.rollback)()
                twin.set_autocommit(True)
        except Exception:
            self.detach()  # closing it rolls back
            if not is_lost:
                raise
        finally:
            with _lending:
                if is_attached := self.of(self._owner) is self:
                    delattr(self._owner, _HELD)
            if not is_attached:
                twin.close()
