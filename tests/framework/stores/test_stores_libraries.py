"""`synod.fenced` keeps the errors and settings of database libraries, and works with the tools around them."""

import contextlib
import gc
import logging
import sqlite3
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import synod
from framework.stores.kinds import Kind, Store, each
from synod.framework.runs import Run
from synod.framework.stores import _log, include_name


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    name: Mapped[str] = mapped_column(sa.Enum("a", "b", validate_strings=True, native_enum=False), primary_key=True)
    stock: Mapped[int]


class Missing(Base):
    __tablename__ = "missing"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def engine(sqlite: str) -> Iterator[sa.Engine]:
    engine = sa.create_engine(f"sqlite:///{sqlite}")
    yield engine
    engine.dispose()


@each(Kind("pysqlite-session"), Kind("async-asyncpg-session"))
async def test_an_error_of_the_last_flush_passes_through(store: Store) -> None:
    """It is not a broken connection, and a missing table of the application is not one of synod's."""

    async def add(session: Any, row: Base) -> None:
        async with store.kind.fenced(session, key="a", token=1):
            session.add(row)

    async with store.connect() as session:
        for session.autoflush in (True, False):
            with pytest.raises(sa.exc.StatementError, match="not among the defined enum values"):
                await add(session, Item(name="z", stock=1))
            with pytest.raises(sa.exc.DBAPIError, match="missing"):
                await add(session, Missing(id=1))
        await add(session, Item(name="b", stock=1))
    assert await store.look("SELECT count(*) FROM items") == 2


@each(Kind("pysqlite-session"), Kind("async-aiosqlite-session"))
@pytest.mark.parametrize(("hook", "stock"), [("before_commit", 0), ("after_commit", 1)])
async def test_an_error_of_a_commit_hook_passes_through(store: Store, hook: str, stock: int) -> None:
    """The outcome is known, even if the error is about another connection, such as the one to a message broker."""
    run = Run("/items/a", 5, lambda: 1.0)

    def publish(_: Session) -> None:
        raise ConnectionRefusedError

    async def write(session: Any) -> None:
        async with store.kind.fenced(session):
            await store.set_stock(session, 1)

    async with store.connect() as session:
        sa.event.listen(getattr(session, "sync_session", session), hook, publish)
        with run.as_current(), pytest.raises(ConnectionRefusedError):
            await write(session)
        assert (await store.stock(session), await store.look(), run.has_written) == (stock, stock, bool(stock))


@each(Kind("pysqlite-connection"), Kind("pysqlite-session"))
async def test_a_commit_that_sqlite_refuses_leaves_no_transaction(store: Store) -> None:
    """SQLite keeps the transaction open after a deferred constraint has failed."""
    kind = store.kind

    async def write(connection: Any) -> None:
        await kind.run(connection, "PRAGMA foreign_keys = ON")
        async with kind.fenced(connection, key="a", token=1):
            await store.set_stock(connection, 1)
            await kind.run(connection, "CREATE TABLE bins (item REFERENCES items DEFERRABLE INITIALLY DEFERRED)")
            await kind.run(connection, "INSERT INTO bins VALUES ('z')")

    async with store.connect() as connection:
        with pytest.raises(sa.exc.IntegrityError):
            await write(connection)
        assert await store.stock(connection) == 0


@each(Kind("psycopg", {"autocommit": True}))
async def test_a_block_has_the_transaction_settings_of_psycopg(store: Store) -> None:
    """psycopg applies them only to transactions that it begins itself."""
    async with store.connect() as connection:
        connection.isolation_level, connection.deferrable = psycopg.IsolationLevel.REPEATABLE_READ, True
        with synod.fenced(connection, key="a", token=1):
            assert connection.execute("SHOW transaction_isolation").fetchone() == ("repeatable read",)
            assert connection.execute("SHOW transaction_deferrable").fetchone() == ("on",)
        connection.read_only = True
        with pytest.raises(synod.NotApplied, match="database is read-only"), synod.fenced(connection, key="a", token=1):
            pytest.fail("the body ran")


@pytest.fixture
def collected(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Finalize a test's garbage while its own warning filters apply, instead of during a later test."""
    # pytest keeps log records until the next test, and the traceback in the pool's record refers to the connection.
    monkeypatch.setattr(logging.getLogger("sqlalchemy.pool.impl.NullPool"), "disabled", True)
    yield
    gc.collect()


@each(Kind("psycopg"), Kind("asyncpg"), Kind("async-asyncpg-session"), Kind("pg8000-session"))
@pytest.mark.usefixtures("collected")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # pg8000 leaves a broken stream open
async def test_the_idle_limit_can_be_set_and_is_named_in_the_error(
    store: Store, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The driver's own error passes through, with a note."""
    monkeypatch.setattr(_log, "_QUIET_S", 0)
    kind = store.kind

    async def pause(connection: Any) -> None:
        async with kind.fenced(connection, key="a", token=5, idle_timeout_s=90):
            assert await kind.run(connection, "SHOW idle_in_transaction_session_timeout") == [("90s",)]
            [(pid,)] = await kind.run(connection, "SELECT pg_backend_pid()")
            await kind.run(connection, "SET LOCAL idle_in_transaction_session_timeout = 1")  # as if 90 s had passed
            while await store.look(f"SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}"):
                pass
            await store.set_stock(connection, 1)

    async with store.connect() as connection:
        with pytest.raises(Exception, match=r"synod\.fenced makes PostgreSQL .* 90 s .*idle_timeout_s") as caught:
            await pause(connection)
    assert not isinstance(caught.value, synod.SynodError)
    assert "idle_timeout_s" in caplog.text


@pytest.mark.parametrize("wrong", [0, -1, float("nan"), float("inf"), "5", True])
def test_an_invalid_idle_limit_is_refused(engine: sa.Engine, wrong: Any) -> None:
    """PostgreSQL would read 0 as no limit."""
    with Session(engine) as session, pytest.raises(synod.UserError, match="idle_timeout_s must be a positive number"):
        synod.fenced(session, key="a", token=1, idle_timeout_s=wrong)


def test_a_traced_connection_is_recognized() -> None:
    """OpenTelemetry wraps it in a proxy."""
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        traced = SQLite3Instrumentor.instrument_connection(connection)
        assert type(traced) is not sqlite3.Connection
        for is_repeat in (False, True):
            with synod.fenced(traced, key="a", token=1, idempotency_key="1") as write:
                assert write.is_repeat == is_repeat


def test_alembic_can_ignore_the_tables(engine: sa.Engine) -> None:
    """Otherwise `--autogenerate` drops them, because they are not among the application's models."""
    with engine.connect() as connection:
        with synod.fenced(connection, key="a", token=1):
            pass
        context = MigrationContext.configure(connection, opts={"include_name": include_name})
        changes = compare_metadata(context, sa.MetaData())
    assert [(change, table.name) for change, table in changes] == [("remove_table", "items")]
