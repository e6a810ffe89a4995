"""A transaction that stays open in the database, while Django's connection believes that it has committed.

Django's connection keeps its own view: it is in autocommit mode, or in an `atomic` block. So `durable=True`, `select_for_update`
and a caught `IntegrityError` behave as they do without synod. A private copy of that connection, the *twin*, shares its driver's
connection, knows the true state, and may be used in any thread.
"""

# ruff: noqa: ANN401 -- objects of Django

import copy
import threading
from collections import deque
from collections.abc import Callable, Collection
from typing import Any, Final

from ._sqlite import keeping_sequences
from ._statements import Write, check_constraints

_HELD: Final = "synod_held"
"""The attribute of a connection whose driver's connection has a held transaction."""

_IS_TWIN: Final = "synod_is_twin"

_MARK: Final = "synod_mark"
"""The savepoint that stands for the latest commit."""

_ATTEMPT: Final = "synod_attempt"
"""The savepoint before the attempt's first statement in a transaction."""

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

    def undo_attempt(self) -> None:
        """Undo the statements since `begin_attempt`, and leave the transaction open."""
        with keeping_sequences(self.connection):
            self.run(f"ROLLBACK TO SAVEPOINT {_ATTEMPT}")


class HeldTransaction:
    """Takes over the open transaction of a connection, or begins one. Its caller serializes the calls of its methods.

    Attributes:
        holder: the attempt's `HeldSql`.
        vendor: Django's name for the kind of database.
    """

    def __init__(self, connection: Any, holder: object) -> None:
        self.holder, self.vendor = holder, connection.vendor
        self._owner, self._twin = connection, Twin(connection)
        self._has_mark = False
        if connection.autocommit:
            self._twin.run("BEGIN")
            if self.vendor == "sqlite":
                self._twin.begin_attempt()
        setattr(connection, _HELD, self)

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
        if cursor.db.connection is not self._twin.connection.connection:
            cursor.cursor = self._twin.connection.create_cursor(getattr(cursor.cursor, "name", None))

    def run_alone[T](self, execute: Callable[[], T], write: Write | None) -> T:
        """Run a statement as in autocommit mode: if it fails, the earlier statements stay."""
        if write is None and self.vendor != "postgresql":  # there, any error aborts the transaction
            return execute()
        self.mark()
        try:
            result = execute()
            self.check([] if write is None else [write])
        except BaseException:
            self.return_to_mark()
            raise
        return result

    def mark(self) -> None:
        """Keep the statements so far. The old mark is released only now, because SQLite cannot while rows are unfetched."""
        if self._has_mark:
            self._twin.run(f"RELEASE SAVEPOINT {_MARK}")
        self._twin.run(f"SAVEPOINT {_MARK}")
        self._has_mark = True

    def return_to_mark(self) -> None:
        """Undo the statements since `mark`."""
        self._twin.run(f"ROLLBACK TO SAVEPOINT {_MARK}")

    def check(self, writes: Collection[Write]) -> None:
        """Raise the error that a commit of these writes would raise."""
        if writes:
            check_constraints(self._twin.connection, writes)

    def end(self, *, is_lost: bool) -> None:
        """Commit or roll back, and give the driver's connection back."""
        twin = self._twin.connection
        try:
            if not is_lost:
                self._twin.run("SELECT 1")  # PostgreSQL would confirm the COMMIT of an aborted transaction
            elif self.vendor == "sqlite":
                self._twin.undo_attempt()
            commits = not is_lost or self.vendor == "sqlite"  # its sequences
            if twin.autocommit:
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
