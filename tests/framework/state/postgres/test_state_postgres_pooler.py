"""Behind PgBouncer, state keeps its guarantees and time limits, and leaves nothing on the shared connections."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib

import asyncpg
import pytest

import synod
from framework.state.admin.commands_world import LINES, exported, run, shop
from framework.state.postgres.state_pgbouncer import MODES, empty_database, pgbouncer
from framework.state.state_databases import server, sql
from synod.framework.state.postgres import Database

pytestmark = [pytest.mark.requires("postgres", "pgbouncer"), pytest.mark.slow]


def only(mode):
    return pytest.mark.parametrize("url", [mode], indirect=True)


@pytest.fixture(params=MODES)
def url(request, server):
    with empty_database(server, request.param) as url:
        yield url


def test_state_is_moved_imported_and_exported(url, run):
    first, second, _ = LINES.split("\n")
    run("shop", "--import", "-", stdin=first)
    run("shop", "--move-to", "postgresql", "--database", url)
    run("shop", "--import", "-", "--database", url, stdin=second)
    assert exported(run, "--database", url) == ["", first, second]
    with shop(url) as client:
        assert client.post("/items/b").json() == {"stock": 3}
    run("shop", "--move-to", "cell", "--database", url)
    assert run("shop", "/items/b").stdout == '{"stock":3}\n'


async def test_settings_apply_to_each_statement_and_to_no_other_client(url):
    with contextlib.closing(Database(f"{url}?schema=It's%5C")) as database:
        for name, value in (("statement_timeout", "3s"), ("search_path", '"It\'s\\"')):
            assert await database.read("SELECT current_setting($1)", name) == [(value,)]
            assert sql(url, f"SHOW {name}") != [(value,)]
        assert sql(url, "SELECT name FROM pg_prepared_statements") == []


async def test_a_server_that_has_become_read_only_serves_no_reads(server):
    with (
        pgbouncer(server, pool_mode="transaction", default_pool_size=1) as port,
        contextlib.closing(Database(url := f"postgresql://postgres@127.0.0.1:{port}/postgres")) as database,
    ):
        await database.read("SELECT 1")
        sql(url, "SET default_transaction_read_only = on")  # on the pooler's only server connection
        with pytest.raises(synod.Unavailable, match="read-only"):
            await database.write("SELECT 1")  # one attempt: `read` would retry on a new server connection


@only("transaction")
async def test_a_process_that_pauses_before_its_commit_loses_its_locks(url, monkeypatch):
    sql(url, "CREATE TABLE t AS SELECT 0 AS n")
    execute = asyncpg.Connection.execute

    async def pausing(connection, text):
        if text == "COMMIT":
            sql(url, "SET LOCAL lock_timeout = '20s'; UPDATE t SET n = n + 100")  # blocks the event loop
        return await execute(connection, text)

    monkeypatch.setattr(asyncpg.Connection, "execute", pausing)
    with contextlib.closing(Database(url, 2)) as database, pytest.raises(synod.SynodError):
        await database.write("UPDATE t SET n = $1", 1)
    assert sql(url, "SELECT n FROM t") == [(100,)]


@only("transaction")
@pytest.mark.parametrize(
    ("step", "error", "rows"), [("INSERT", synod.NotApplied, []), ("COMMIT", synod.OutcomeUnknown, [(1,)])]
)
async def test_only_a_lost_commit_has_an_unknown_outcome(url, monkeypatch, step, error, rows):
    sql(url, "CREATE TABLE t (n int)")
    execute = asyncpg.Connection.execute

    async def losing(connection, text):
        status = await execute(connection, text)
        if text.startswith(step):
            raise ConnectionResetError
        return status

    monkeypatch.setattr(asyncpg.Connection, "execute", losing)
    with contextlib.closing(Database(url)) as database, pytest.raises(error):
        await database.write("INSERT INTO t VALUES (1)")
    assert sql(url, "SELECT n FROM t") == rows


@only("session")
async def test_idle_instances_do_not_exhaust_the_default_pool(url):
    with contextlib.ExitStack() as stack:
        for _ in range(3):
            database = stack.enter_context(contextlib.closing(Database(url, 20)))
            found = await asyncio.gather(*(database.read("SELECT $1::int", number) for number in range(10)))
            assert found == [[(number,)] for number in range(10)]


async def test_a_direct_connection_keeps_its_prepared_statements(server):
    with contextlib.closing(Database(f"postgresql://postgres@/postgres?host={server}")) as database:
        assert await database.read("SELECT count(*) > $1 FROM pg_prepared_statements", 0) == [(True,)]


@pytest.mark.parametrize(("shared", "used"), [("off", "on"), ("remote_apply", "remote_apply")])
async def test_commits_are_synchronous_whatever_another_client_has_set(server, shared, used):
    with (
        pgbouncer(server, pool_mode="transaction", default_pool_size=1) as port,
        contextlib.closing(Database(url := f"postgresql://postgres@127.0.0.1:{port}/postgres")) as database,
    ):
        await database.read("SELECT 1")
        sql(url, f"SET synchronous_commit = {shared}")  # on the pooler's only server connection
        assert await database.write("SELECT current_setting($1)", "synchronous_commit") == [(used,)]
        assert sql(url, "SHOW synchronous_commit") == [(shared,)]
