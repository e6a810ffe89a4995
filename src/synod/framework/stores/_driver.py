"""The interface between a checked transaction and a database library.

The methods are coroutines for asyncio and threads alike. On a blocking connection they never suspend, so `at_once` runs
them to completion without an event loop.
"""

import abc
import contextlib
import enum
import functools
import re
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, Final, NoReturn

from synod.base import LocalProtocolError, UserError

from ._sql import POSTGRES, SQLITE, Sql

type Values = Mapping[str, object]
type Rows = Sequence[Sequence[Any]]

NAME: Final = re.compile(r":(\w+)")
"""A parameter in a statement of `_sql`."""


class Found(enum.Enum):
    """The transaction that a connection has when a block starts."""

    NONE = enum.auto()
    JOINABLE = enum.auto()
    """The block can continue it, provided that the database confirms that it has only read."""
    TEST = enum.auto()
    """A test's savepoint. The block continues it, although it has written the test's fixtures."""
    ENCLOSING = enum.auto()
    """The framework commits it when the view returns. The block becomes a savepoint in it."""
    FOREIGN = enum.auto()
    """It has written, or may have, or the application intends to end it."""


class Commit(enum.Enum):
    """How far a commit got before it raised an error. Libraries run the application's hooks before and after it."""

    NOT_SENT = enum.auto()
    SENT = enum.auto()
    CONFIRMED = enum.auto()


class Driver(abc.ABC):
    """A connection, as the transaction needs it. The defaults suit a library without an ORM."""

    connection: Any
    """The object that has the transaction. Several threads may share what was given, and each has its own one."""
    sql: Sql
    is_async = False
    is_always_open = False
    """Whether the library begins each transaction by itself. Then this one may hold earlier writes of the program."""
    progress = Commit.SENT

    @abc.abstractmethod
    async def find(self) -> Found:
        """Return which kind of transaction is open, without changing it."""

    @abc.abstractmethod
    async def begin(self) -> None:
        """Begin a transaction, or continue the joinable one."""

    @abc.abstractmethod
    async def run(self, statement: str, values: Values) -> Rows:
        """Run one statement of `_sql`, and return its rows."""

    @abc.abstractmethod
    async def commit(self) -> None:
        """Commit the transaction."""

    @abc.abstractmethod
    async def rollback(self) -> None:
        """Roll the transaction back, if one is open."""

    async def savepoint(self) -> None:
        """Mark the state to which `discard` returns."""
        await self.run("SAVEPOINT synod_repeat", {})

    async def discard(self) -> None:
        """Undo everything since `savepoint`."""
        await self.run("ROLLBACK TO synod_repeat", {})

    async def refresh(self) -> None:
        """Make the ORM's objects show the current rows."""
        return

    async def flush(self) -> None:
        """Send the ORM's pending changes to the database."""
        return

    def has_pending(self) -> bool:
        """Return whether the ORM has changes that it has not sent yet."""
        return False

    def guard(self) -> contextlib.AbstractContextManager[object]:
        """Return a context for the body, in which the connection's `commit()` raises an error."""
        return _NoCommit(self.connection)


# Turning `commit()` into a flush instead would mislead code that assumes durability.
COMMIT_REFUSED: Final = (
    "commit() is not allowed inside a synod.fenced block, because a retry would apply the write again. Nothing was "
    "committed. Remove the call, or use flush() to get generated ids. The block commits when it ends."
)


def _refuse_commit() -> NoReturn:
    raise LocalProtocolError(COMMIT_REFUSED)


class _NoCommit:
    """Hides the `commit` method of one object. A plain `sqlite3.Connection` has no attributes, and stays as it is."""

    def __init__(self, connection: object) -> None:
        self._attributes = getattr(connection, "__dict__", {})
        self._replaced = self._attributes.get("commit", _refuse_commit)

    def __enter__(self) -> None:
        self._attributes["commit"] = _refuse_commit

    def __exit__(self, *_: object) -> None:
        self._attributes.pop("commit", None)
        if self._replaced is not _refuse_commit:
            self._attributes["commit"] = self._replaced


def at_once[T](steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that waits for nothing, and return its result."""
    try:
        steps.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    steps.close()
    raise AssertionError("a connection for threads has waited for an event loop")


@functools.cache
def percent(statement: str) -> str:
    """Return a statement with `%(name)s` for each value."""
    return NAME.sub(r"%(\1)s", statement.replace("%", "%%"))


def sql_of(dialect: str) -> Sql:
    """Return the statements for a database.

    Raises:
        UserError: the database is not supported.
    """
    known = {"sqlite": SQLITE, "postgresql": POSTGRES}
    if dialect not in known:
        raise UserError(f"synod.fenced supports SQLite and PostgreSQL, not {dialect}. Nothing was written.")
    return known[dialect]
