"""The drivers for SQLAlchemy's connections and sessions.

A session remembers objects, and those may be out of date by the time the token is checked. A `Session` only has to expire
them, because it reloads an attribute on access. An `AsyncSession` cannot, so its objects are reloaded here: after the
check, after the last flush, and after each rollback.

That costs one query for each class, and one for each loaded relationship of an object. The objects stay usable after
the block, even with `expire_on_commit=True`.

A block continues a transaction that has only read, and keeps settings such as `SET LOCAL`. If the transaction has
written, locked rows or pending ORM changes, the block raises `LocalProtocolError`, and leaves it unchanged. If the
engine is configured to send `BEGIN` to SQLite before reads, that transaction is rejected too, and must end before the
block.
"""

# ruff: noqa: ANN401 -- SQLAlchemy is not imported, so its objects have no types here

import contextlib
import itertools
import sys
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

from synod.base import UserError

from ._driver import NAME, Commit, Driver, Found, Rows, Values, at_once, sql_of
from ._sql import SQLITE

_RELOADED_PER_QUERY: Final = 500
"""Maximum number of objects that one query reloads. Databases limit the number of parameters in a statement."""


class Connection(Driver):
    """SQLAlchemy's `Connection`."""

    def __init__(self, connection: Any, bind: Any = None) -> None:
        self.connection = connection
        self.sql = sql_of((bind or connection).dialect.name)
        self._library: Any = sys.modules["sqlalchemy"]
        self._savepoint: Any = None

    def _core(self) -> Any:
        """Return the `Connection` that has the transaction."""
        return self.connection

    def _is_open_in_sqlite(self) -> bool:
        """Return whether SQLite has a transaction. By default `sqlite3` begins one only for the first write."""
        return self.sql is SQLITE and bool(self._core().connection.driver_connection.in_transaction)

    async def find(self) -> Found:
        if not self.connection.in_transaction():
            return Found.NONE
        if self.connection.in_nested_transaction() or self.has_pending() or self._is_open_in_sqlite():
            return Found.FOREIGN
        return Found.JOINABLE

    async def begin(self) -> None:
        if not self.connection.in_transaction():
            self.connection.begin()
        if self.sql is SQLITE and not self._is_open_in_sqlite():
            self._core().exec_driver_sql("BEGIN IMMEDIATE")

    async def run(self, statement: str, values: Values) -> Rows:
        used = {name: values[name] for name in NAME.findall(statement)}
        result = self._core().execute(self._library.text(statement), used)
        rows: Rows = result.fetchall() if result.returns_rows else ()
        return rows

    async def commit(self) -> None:
        def note_sent(_: object) -> None:
            self.progress = Commit.SENT

        core = self._core()
        self.progress = Commit.NOT_SENT
        self._library.event.listen(core, "commit", note_sent)
        try:
            self.connection.commit()
        except Exception:
            if self.progress is Commit.SENT and core.get_transaction() is None:
                self.progress = Commit.CONFIRMED  # an `after_commit` hook has raised
            elif self._is_still_open(core):
                core.connection.rollback()  # SQLAlchemy assumes that a failed COMMIT has ended the transaction
            raise
        finally:
            self._library.event.remove(core, "commit", note_sent)

    def _is_still_open(self, core: Any) -> bool:
        return self.sql is SQLITE and self.progress is Commit.SENT and not core.closed and not core.invalidated

    async def rollback(self) -> None:
        self.connection.rollback()

    async def savepoint(self) -> None:
        self._savepoint = self.connection.begin_nested()
        self._core()  # a session sends SAVEPOINT only when it next needs the connection

    async def discard(self) -> None:
        if self.connection.in_nested_transaction():  # else the body has ended the transaction, which is reported next
            self._savepoint.rollback()


class Session(Connection):
    """SQLAlchemy's `Session`, and its subclasses."""

    def __init__(self, session: Any) -> None:
        self._bind = _bind_of(session)
        super().__init__(session, self._bind)

    def _core(self) -> Any:
        return self.connection.connection(bind_arguments={"bind": self._bind})

    async def find(self) -> Found:
        # Test suites bind a session to a savepoint in a transaction that has written their fixtures and is never committed.
        is_in_test = isinstance(self._bind, self._library.Connection) and self._bind.in_nested_transaction()
        if is_in_test and not self.has_pending() and not self.connection.in_nested_transaction():
            return Found.TEST
        return await super().find()

    async def run(self, statement: str, values: Values) -> Rows:
        if self._core().in_nested_transaction():
            values = {**values, "idle_max": "0"}  # in a test's savepoint, the limit would last until the test ends
        return await super().run(statement, values)

    async def rollback(self) -> None:
        if self.progress is Commit.CONFIRMED:
            self.connection.close()  # after a failed `after_commit` hook, a session allows nothing else
        else:
            await super().rollback()

    async def discard(self) -> None:
        await super().discard()
        self.connection.expire_all()

    async def refresh(self) -> None:
        self.connection.expire_all()  # otherwise the block would get what was read before the check

    async def flush(self) -> None:
        self.connection.flush()

    def has_pending(self) -> bool:
        session = self.connection
        return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))

    @contextlib.contextmanager
    def guard(self) -> Iterator[None]:
        def check_flush(session: Any, *_: object) -> None:
            changed = itertools.chain(session.new, filter(session.is_modified, session.dirty), session.deleted)
            for model in {type(one) for one in changed}:
                self._check_bind(session.get_bind(self._library.inspect(model)), model.__qualname__)

        def check_statement(state: Any) -> None:
            if state.is_insert or state.is_update or state.is_delete:
                self._check_bind(state.session.get_bind(**state.bind_arguments), "a table")

        listeners = {"before_flush": check_flush, "do_orm_execute": check_statement}
        for name, listener in listeners.items():
            self._library.event.listen(self.connection, name, listener)
        try:
            with super().guard():
                yield
        finally:
            for name, listener in listeners.items():
                self._library.event.remove(self.connection, name, listener)

    def _check_bind(self, bind: Any, what: str) -> None:
        """Two engines commit separately. If only the checked one succeeded, a retry would report success without the other."""
        if bind.engine is not self._bind.engine:
            raise UserError(
                f"This synod.fenced block writes {what} through another engine than the session's default bind, where "
                "no token was checked. That write was not made. Use a separate session and block for each database."
            )


def _bind_of(session: Any) -> Any:
    """Return the engine or connection in whose database the token is checked.

    Raises:
        UserError: the session has none, or has several and no default.
    """
    try:
        return session.get_bind()
    except sys.modules["sqlalchemy"].exc.UnboundExecutionError as error:
        # The attribute is public since SQLAlchemy 2.1.
        binds = set((getattr(session, "binds", None) or getattr(session, "_Session__binds", {})).values())
        if len(binds) == 1:
            return binds.pop()
        raise UserError(
            f"synod.fenced protects one database, but this session has {len(binds)} engines and no default. Nothing "
            "was written. Create the session with bind=ENGINE for the database that the block writes to."
        ) from error


class _EagerSession(Session):
    """A session that cannot load an attribute on access, so attributes that were loaded stay loaded."""

    def __init__(self, session: Any) -> None:
        super().__init__(session)
        self._loaded: dict[Any, set[str]] = {}
        """The attributes to keep loaded, by the state of their object. A failed flush expires them without notice."""

    async def commit(self) -> None:
        expires, self.connection.expire_on_commit = self.connection.expire_on_commit, False
        try:
            await super().commit()
        finally:
            self.connection.expire_on_commit = expires

    async def rollback(self) -> None:
        self._remember()
        await super().rollback()
        if self._loaded:
            # If this fails too, the objects stay expired, and the caller gets the block's own error.
            with contextlib.suppress(self._library.exc.SQLAlchemyError, OSError):
                self._reload()
            if (reading := self.connection.get_transaction()) is not None:
                reading.close()  # unlike a rollback or a commit, this expires nothing and runs no hooks

    async def discard(self) -> None:
        self._remember()
        await super().discard()
        self._reload()

    async def refresh(self) -> None:
        self._remember()
        await super().refresh()
        self._reload()

    async def flush(self) -> None:
        await super().flush()
        self._remember()
        self._reload()  # a flush expires the columns that the database computes, such as `updated_at`

    def _remember(self) -> None:
        for state in self.connection.identity_map.all_states():
            columns = {column.key for column in state.mapper.column_attrs if not column.deferred}
            loaded = set(state.mapper.attrs.keys()) - state.unloaded
            self._loaded.setdefault(state, set()).update(loaded, columns & state.expired_attributes)

    def _reload(self) -> None:
        """Load the remembered attributes: the columns with one query for each class, and the rest for each object."""
        session, library = self.connection, self._library
        by_mapper: dict[Any, list[Any]] = {}
        for state, names in self._loaded.items():
            if state.persistent and state.object is not None and names & state.unloaded:
                by_mapper.setdefault(state.mapper, []).append(state)
        found: list[Any] = []
        for mapper, states in by_mapper.items():
            for start in range(0, len(states), _RELOADED_PER_QUERY):
                identities = [state.identity for state in states[start : start + _RELOADED_PER_QUERY]]
                query = library.select(mapper).where(library.tuple_(*mapper.primary_key).in_(identities))
                found += session.execute(query).unique().scalars()
        for one in found:  # an object whose row is gone stays expired
            state = library.inspect(one)
            if missing := self._loaded.get(state, set()) & state.unloaded:
                session.refresh(one, missing)


def of_session(session: Any) -> Session:
    """Return the driver for a blocking session. Inside `with session.begin()`, it cannot query after the block's commit."""
    transaction = session.get_transaction()
    is_explicit = transaction is not None and transaction.origin.name == "BEGIN"
    return _EagerSession(session) if is_explicit else Session(session)


class Async(Driver):
    """`AsyncConnection` and `AsyncSession`: each step runs on the blocking object that they wrap."""

    is_async = True

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        if hasattr(connection, "sync_session"):
            self._driver: Connection = _EagerSession(connection.sync_session)
        elif connection.sync_connection is not None:
            self._driver = Connection(connection.sync_connection)
        else:
            raise UserError(
                "This AsyncConnection is not connected. Nothing was written. Open it with `async with "
                "engine.connect()`."
            )
        self.sql = self._driver.sql

    async def _run[T](self, step: Callable[[], Coroutine[Any, Any, T]]) -> T:
        result: T = await self.connection.run_sync(lambda _: at_once(step()))
        return result

    async def find(self) -> Found:
        return await self._run(self._driver.find)

    async def begin(self) -> None:
        await self._run(self._driver.begin)

    async def run(self, statement: str, values: Values) -> Rows:
        return await self._run(lambda: self._driver.run(statement, values))

    async def commit(self) -> None:
        try:
            await self._run(self._driver.commit)
        finally:
            self.progress = self._driver.progress

    async def rollback(self) -> None:
        await self._run(self._driver.rollback)

    async def savepoint(self) -> None:
        await self._run(self._driver.savepoint)

    async def discard(self) -> None:
        await self._run(self._driver.discard)

    async def refresh(self) -> None:
        await self._run(self._driver.refresh)

    async def flush(self) -> None:
        await self._run(self._driver.flush)

    def has_pending(self) -> bool:
        return self._driver.has_pending()

    def guard(self) -> contextlib.AbstractContextManager[object]:
        return self._driver.guard()
