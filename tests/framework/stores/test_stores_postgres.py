"""`synod.fenced` on PostgreSQL: waiting for another owner, and refusals of the server."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import scoped_session, sessionmaker

import synod
from framework.stores.kinds import POSTGRES, Kind, Store, each
from synod.base import LocalProtocolError
from synod.framework.stores import _sql

LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


@pytest.fixture
def ask(postgres: str) -> Iterator[Callable[[str], Any]]:
    """Ask the server for one value, as another program."""
    with psycopg.connect(host=postgres, user="postgres", dbname="postgres", autocommit=True) as connection:

        def ask(question: str) -> Any:
            cursor = connection.execute(question)
            while cursor.nextset():
                pass
            return cursor.fetchone()[0]

        yield ask


@pytest.mark.sampled(every=3)
@each(Kind("psycopg"), Kind("asyncpg"))
@pytest.mark.parametrize("level", LEVELS)
async def test_one_adds_while_the_other_does_and_nothing_is_lost(
    store: Store, level: str, ask: Callable[[str], Any]
) -> None:
    """The second owner reads only when the first one has committed, at each isolation level, in 40 runs."""
    kind = store.kind
    for statement in _sql.POSTGRES.tables:
        ask(f"{statement}; SELECT 1")
    has_read, has_committed = threading.Event(), threading.Event()
    begin: SimpleQueue[int | None] = SimpleQueue()
    ended = threading.Semaphore(0)

    async def second() -> None:
        async with store.connect() as connection:
            await kind.run(connection, f"SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL {level}")
            await kind.commit(connection)
            while (token := begin.get()) is not None:
                async with kind.fenced(connection, key="a", token=token):
                    stock = await store.stock(connection)
                    has_read.set()
                    has_committed.wait()  # if this one could read early, it would write late
                    await store.set_stock(connection, stock + 1)
                ended.release()

    thread = threading.Thread(target=asyncio.run, args=(second(),), daemon=True)
    thread.start()
    async with store.connect() as connection:
        for token in range(40):
            async with kind.fenced(connection, key="a", token=token):
                stock = await store.stock(connection)
                has_read.clear()
                has_committed.clear()
                begin.put(token + 1)
                while not has_read.is_set() and not ask("SELECT count(*) FROM pg_locks WHERE NOT granted"):
                    pass
                await store.set_stock(connection, stock + 1)
            has_committed.set()
            assert ended.acquire(timeout=60)
    begin.put(None)
    thread.join()
    assert ask("SELECT stock FROM items") == 80


@each(*POSTGRES, usual=True)
async def test_a_paused_process_does_not_keep_the_key(
    store: Store, monkeypatch: pytest.MonkeyPatch, ask: Callable[[str], Any]
) -> None:
    """The server ends its transaction, the next owner writes, and the paused one learns that nothing was written."""
    kind = store.kind
    monkeypatch.setitem(_sql.LIMITS, "idle_max", f"{_sql.IDLE_MS_MAX}ms")

    async def pause(connection: Any) -> None:
        async with kind.fenced(connection, key="a", token=5):
            assert await kind.run(connection, "SHOW idle_in_transaction_session_timeout") == [("5s",)]
            await store.set_stock(connection, 9)
            await kind.run(connection, "SET LOCAL idle_in_transaction_session_timeout = 1")  # as if 5 s had passed
            while ask("SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'"):
                pass

    async with store.connect() as connection, store.connect() as next_one:
        with pytest.raises(synod.NotApplied, match="so nothing was written"):
            await pause(connection)
        async with kind.fenced(next_one, key="a", token=6):
            assert await store.stock(next_one) == 0
        assert (await kind.run(next_one, "SHOW idle_in_transaction_session_timeout")) == [("0",)]


@each(Kind("async-psycopg"))
async def test_instances_that_start_together_create_the_tables_together(store: Store) -> None:
    """`CREATE TABLE IF NOT EXISTS` fails if another transaction creates the same one, so they take turns."""

    async def first_write(number: int) -> None:
        async with store.connect() as connection, store.kind.fenced(connection, key=f"key-{number}", token=1):
            pass

    await asyncio.gather(*map(first_write, range(12)))
    assert await store.look("SELECT count(*) FROM synod_fences") == 12


@each(Kind("psycopg"), Kind("asyncpg"), Kind("psycopg-connection"))
async def test_an_administrator_can_create_the_tables(store: Store, ask: Callable[[str], Any]) -> None:
    """If the program's user may not, the error has the statements to run."""
    kind = store.kind
    ask("DROP ROLE IF EXISTS plain; CREATE ROLE plain; SELECT 1")
    async with store.connect() as connection:
        await kind.run(connection, "SET ROLE plain")
        await kind.commit(connection)
        with pytest.raises(synod.UserError, match=r"Nothing was written\. Ask an administrator to run: ") as caught:
            async with kind.fenced(connection, key="a", token=1):
                pytest.fail("the body ran")
        statements = str(caught.value).partition("run: ")[2]
        ask(statements.replace("TO ...", "TO plain") + " SELECT 1")
        async with kind.fenced(connection, key="a", token=1, idempotency_key="1"):
            pass
    assert ask("DROP OWNED BY plain; DROP ROLE plain; SELECT count(*) FROM synod_answers") == 1


@each(Kind("psycopg"), Kind("asyncpg"), Kind("psycopg-connection"))
async def test_a_standby_is_named(store: Store) -> None:
    """A database that can only be read refuses the write before the body runs."""
    kind = store.kind
    async with store.connect() as connection:
        await kind.run(connection, "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")
        await kind.commit(connection)
        with pytest.raises(synod.NotApplied, match="database is read-only"):
            async with kind.fenced(connection, key="a", token=1):
                pytest.fail("the body ran")


@each(*POSTGRES, usual=True)
async def test_a_body_that_catches_the_error_of_a_statement_is_told(store: Store) -> None:
    """PostgreSQL answers such a COMMIT with a rollback, and no error: the caller would believe that it has written."""
    kind = store.kind

    async def write(connection: Any) -> None:
        async with kind.fenced(connection, key="a", token=1):
            await store.set_stock(connection, 1)
            with contextlib.suppress(Exception):
                await kind.run(connection, "SELECT 1 / 0")

    async with store.connect() as connection:
        with pytest.raises(synod.NotApplied, match="the block caught the error"):
            await write(connection)
        async with kind.fenced(connection, key="a", token=1):
            assert await store.stock(connection) == 0


AT_COMMIT = """
    CREATE FUNCTION at_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {} RETURN NULL; END $$;
    CREATE CONSTRAINT TRIGGER at_commit AFTER UPDATE ON items DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    EXECUTE FUNCTION at_commit();
    SELECT 1
"""


@each(*POSTGRES, usual=True)
async def test_a_connection_that_breaks_at_the_commit_leaves_the_outcome_unknown(
    store: Store, ask: Callable[[str], Any]
) -> None:
    """The client cannot know it, and the error says how to go on."""
    kind = store.kind
    ask(AT_COMMIT.format("PERFORM pg_terminate_backend(pg_backend_pid());"))

    async def write(connection: Any, **request: str) -> None:
        async with kind.fenced(connection, key="a", token=1, **request):
            await store.set_stock(connection, 1)

    for request, advice in (
        ({"idempotency_key": "1"}, "with the same idempotency key"),
        ({}, "Read the data before you retry"),
    ):
        async with store.connect() as connection:
            with pytest.raises(synod.OutcomeUnknown, match=f"either completely or not at all. .*{advice}"):
                await write(connection, **request)


@each(*POSTGRES, usual=True)
async def test_a_commit_that_the_database_refuses_is_no_unknown_outcome(
    store: Store, ask: Callable[[str], Any]
) -> None:
    """The database's own error passes, as for a constraint that is checked at the end: nothing was written."""
    kind = store.kind
    ask(AT_COMMIT.format("RAISE check_violation;"))

    async def write(connection: Any) -> None:
        async with kind.fenced(connection, key="a", token=1, idempotency_key="1"):
            await store.set_stock(connection, 1)

    async with store.connect() as connection:
        with pytest.raises(Exception, match="check_violation") as caught:
            await write(connection)
        assert not isinstance(caught.value, synod.SynodError)
        async with kind.fenced(connection, key="a", token=1, idempotency_key="1") as write_again:
            assert not write_again.is_repeat
            assert await store.stock(connection) == 0


@pytest.mark.requires("postgres")
def test_a_connection_that_commits_each_statement_is_refused(postgres: str) -> None:
    """SQLAlchemy calls it AUTOCOMMIT. A lock on the key's row would end with the statement that takes it."""
    engine = sa.create_engine(f"postgresql+psycopg://postgres@/postgres?host={postgres}", isolation_level="AUTOCOMMIT")
    refused = pytest.raises(LocalProtocolError, match="commits each statement automatically")
    with engine.connect() as connection, refused, synod.fenced(connection, key="a", token=1):
        pytest.fail("the body ran")
    engine.dispose()


@pytest.mark.requires("postgres")
def test_threads_share_a_name_and_no_connection(postgres: str) -> None:
    """`django.db.connection` and a registry of sessions stand for another connection in each thread."""
    engine = sa.create_engine(f"postgresql+psycopg://postgres@/postgres?host={postgres}")
    registry = scoped_session(sessionmaker(engine))
    both_are_inside = threading.Barrier(2)

    def write(key: str) -> None:
        try:
            with synod.fenced(registry, key=key, token=1):
                both_are_inside.wait()
        except BaseException:
            both_are_inside.abort()  # else the other one waits for this one
            raise
        finally:
            registry.remove()

    with ThreadPoolExecutor() as pool:
        list(pool.map(write, ("a", "b")))
    engine.dispose()


@each(Kind("async-psycopg"))
async def test_expired_answers_hold_up_no_writer(store: Store, ask: Callable[[str], Any]) -> None:
    """Writers to different keys find the same ones. Under REPEATABLE READ one of them begins again, before its body."""
    ask("ALTER DATABASE postgres SET default_transaction_isolation = 'repeatable read'; SELECT 1")
    async with store.connect() as connection, store.kind.fenced(connection, key="a", token=1):
        pass
    ask("INSERT INTO synod_answers SELECT 'a', n, NULL, '1', n FROM generate_series(1, 400) n; SELECT 1")

    async def write(key: int) -> None:
        async with store.connect() as connection:
            for _ in range(10):
                async with store.kind.fenced(connection, key=str(key), token=1):
                    pass

    await asyncio.gather(*map(write, range(8)))
    assert ask("SELECT count(*) FROM synod_answers") == 0
