"""A script that fills a table has its indexes without an instance, and harms neither the service nor a report."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import itertools
import logging
from dataclasses import dataclass, make_dataclass

import psycopg
import pytest

import synod
from _waiting import wait_until
from framework.state.postgres.state_pgbouncer import pgbouncer
from framework.state.state_databases import server, sql, url
from synod.framework.state.postgres import Database, _view_postgres_indexes
from synod.framework.state.postgres._view_postgres_indexes import drop_unused
from synod.framework.state.postgres_views import _view_postgres_schema, _view_postgres_upkeep
from synod.framework.state.postgres_views._view_postgres_statements import QueryStatements

pytestmark = [pytest.mark.requires("postgres"), pytest.mark.slow, pytest.mark.usefixtures("synod_cell")]

BATCH = 5
BUILDING = "FROM pg_stat_activity WHERE query ^@ 'CREATE INDEX' AND wait_event_type = 'Lock'"


@dataclass
class Member:
    team: str
    name: str
    email: str


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Let scripts wait for their builds even on a busy machine."""
    monkeypatch.setattr(_view_postgres_upkeep, "_BUILD_WAIT_S", 60)


class Program:
    """One process. `add` imports a batch, and checks each record in the way that `check` names."""

    numbers = itertools.count()

    def __init__(self, url, check="unique", *, service="club", table="members"):
        options = {"unique": {"unique": ["email"]}, "id": {}}.get(check, {"index": ["email"]})
        self.app, self.check = synod.Service(service, state=url), check
        self.members = self.app.table(f"/{table}/{{team}}/{{name}}", Member, **options)

        @self.app.transaction
        async def save(batch: list[Member]):
            for member in batch:
                if check == "inside":
                    assert await self.members.first(email=member.email) is None
                if check == "id":
                    assert await self.members.count(team=member.team) == 0
                await self.members.add(member)

        self.save = save

    async def add(self):
        batch = [Member(f"team{n}", "ann", f"{n}@example.com") for n in itertools.islice(self.numbers, BATCH)]
        if self.check == "outside":
            for member in batch:
                assert await self.members.count(email=member.email) == 0
        await self.save(batch)

    async def run(self, batches=1):
        async with self.app.connect():
            for _ in range(batches):
                await self.add()


def indexes(url, *, is_valid=True):
    found = "SELECT count(*) FROM pg_index WHERE indexrelid::regclass::text ^@ 'synod_state_view_' AND indisvalid = %s"
    return sql(url, found, is_valid)[0][0]


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING and "quer" in one.getMessage()]


async def rows_read(url):
    """Return how many rows and index entries were read so far. A session reports them when it ends, at the latest."""
    others = "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
    await wait_until(lambda: not sql(url, others), "the end of all sessions")
    return sql(url, "SELECT sum(pg_stat_get_tuples_returned(oid)) FROM pg_class WHERE relname ^@ 'synod_state'")[0][0]


def fill(url, count, *, service="club", table="members"):
    sql(
        url,
        f"INSERT INTO synod_state SELECT '{service}', sha256(('{table}' || n)::bytea), '/{table}/old' || n || '/bob', "
        f"json_build_object('email', 'old' || n), 'w' FROM generate_series(1, {count}) AS n",
    )


async def prepare(url, service="club"):
    """Create synod's tables with a script that has no query."""
    await Program(url, "none", service=service, table="founders").run()


@pytest.mark.parametrize("check", ["unique", "inside", "outside", "id"])
@pytest.mark.parametrize("history", ["new", "analyzed-tiny"])
async def test_an_import_reads_a_constant_number_of_rows_for_each_record(url, check, history):
    program, batches = Program(url, check), 30
    async with program.app.connect():
        for number in range(batches):
            await program.add()
            if (number, history) == (1, "analyzed-tiny"):
                sql(url, "ANALYZE")
    assert 0 < await rows_read(url) < 15 * batches * BATCH  # without an index, it is over 70 for each


@pytest.mark.parametrize("service", ["club", "other"])
async def test_an_import_does_not_read_other_tables_for_each_record(url, service):
    await prepare(url, service)
    fill(url, 1000, service=service, table="founders")
    await Program(url).run(4)
    assert await rows_read(url) < 6 * 1000  # a build reads the table twice


@contextlib.contextmanager
def open_cursor(url):
    with psycopg.connect(url) as source, source.cursor("input") as cursor:
        yield cursor.execute("SELECT generate_series(1, 1000)").fetchone()


async def test_an_import_from_a_cursor_in_the_same_database_has_its_indexes(url, caplog, monkeypatch):
    monkeypatch.setattr(_view_postgres_upkeep, "_BUILD_WAIT_S", 20)
    with open_cursor(url):
        await Program(url).run()
        assert (indexes(url), warnings(caplog)) == (2, [])


async def test_beside_many_records_that_import_is_warned_and_an_instance_cures_it(url, caplog, monkeypatch):
    monkeypatch.setattr(_view_postgres_indexes, "_SMALL_BYTES", 0)
    await prepare(url)
    with open_cursor(url), monkeypatch.context() as impatient:
        impatient.setattr(_view_postgres_upkeep, "_BUILD_WAIT_S", 0.5)
        await Program(url).run(2)
    [warning] = warnings(caplog)
    assert "start an instance of the service before you run the script" in warning
    await serve_once(url)
    with open_cursor(url):
        await Program(url).run()
        assert (indexes(url), warnings(caplog)) == (2, [warning])


@pytest.mark.parametrize("check", ["unique", "outside"])
async def test_a_script_with_a_single_transaction_leaves_complete_indexes(url, check):
    await prepare(url)
    await Program(url, check).run()
    assert (indexes(url), indexes(url, is_valid=False)) == (2, 0)


async def test_a_migration_to_a_new_unique_field_builds_its_index(url):
    await Program(url, "none").run()
    assert indexes(url) == 0
    program = Program(url)
    async with program.app.connect():
        assert await program.members.migrate(lambda data: data.update(email=data["email"].upper())) == BATCH
        assert indexes(url) == 2


async def test_a_report_builds_nothing_and_does_not_warn(url, caplog):
    await Program(url, "none").run()
    report = Program(url)
    async with report.app.connect():
        assert await report.members.count(email__gt="") == BATCH
    assert (indexes(url), sql(url, "SELECT to_regclass('synod_state_views')"), warnings(caplog)) == (0, [(None,)], [])


async def test_a_report_probes_only_once_another_process_has_built_the_indexes(url, monkeypatch):
    monkeypatch.setattr(_view_postgres_upkeep, "RENEWAL_S", 0.01)
    probes, read = [], QueryStatements.read

    def note_probe(statements, text, query):
        probes.append(query.is_estimate)
        return read(statements, text, query)

    monkeypatch.setattr(QueryStatements, "read", note_probe)
    await Program(url, "none").run()
    report = Program(url)

    async def does_probe():
        await report.members.find(email__gt="0", limit=2)
        return any(probes)

    async with report.app.connect():
        assert not await does_probe()
        await Program(url).run()
        async with asyncio.timeout(30):
            while not await does_probe():
                pass


@pytest.fixture
def as_role(url):
    """A function that returns the URL of a role. `club` owns the tables, and `deploy` is its member."""
    sql(
        url,
        "CREATE ROLE club LOGIN; CREATE ROLE deploy LOGIN IN ROLE club; CREATE ROLE clerk LOGIN; "
        "CREATE ROLE switcher LOGIN NOINHERIT IN ROLE club; ALTER ROLE switcher SET role = club; "
        "GRANT USAGE, CREATE ON SCHEMA public TO club, clerk",
    )
    yield lambda role: url.replace("user=postgres", f"user={role}")
    sql(url, "DROP OWNED BY club, deploy, clerk, switcher CASCADE; DROP ROLE club, deploy, clerk, switcher")


async def serve_once(url):
    instance = Program(url)
    async with instance.app:
        await instance.add()


@pytest.mark.parametrize("role", ["postgres", "deploy", "switcher"])
async def test_an_administrator_builds_the_indexes_in_the_name_of_the_owner(url, as_role, role, caplog):
    await prepare(as_role("club"))
    await Program(as_role(role)).run()
    assert indexes(url) == 2
    await serve_once(as_role("club"))
    assert warnings(caplog) == []
    assert sql(url, "SELECT DISTINCT relowner::regrole::text FROM pg_class WHERE relname ^@ 'synod'") == [("club",)]


async def test_another_role_creates_no_table_and_is_warned_once(url, as_role, caplog, monkeypatch):
    monkeypatch.setattr(_view_postgres_upkeep, "RENEWAL_S", 0.001)
    await prepare(as_role("club"))
    sql(url, "GRANT ALL ON ALL TABLES IN SCHEMA public TO clerk")
    await Program(as_role("clerk")).run(5)
    assert sql(url, "SELECT to_regclass('synod_state_views')") == [(None,)]
    [warning] = warnings(caplog)
    assert "Run this script as the owner of the table synod_state" in warning
    await Program(as_role("club")).run()
    await Program(as_role("clerk")).run()
    await serve_once(as_role("club"))
    assert (indexes(url), warnings(caplog)) == (2, [warning])


async def test_a_role_that_may_only_renew_indexes_is_told_the_statements(url, as_role, caplog):
    await Program(as_role("club"), table="founders").run()
    sql(url, "GRANT ALL ON ALL TABLES IN SCHEMA public TO clerk")
    await Program(as_role("clerk")).run(2)
    [warning] = warnings(caplog)
    for statement in warning.partition("As the owner of the table synod_state, run: ")[2].split(";"):
        sql(as_role("club"), statement)
    await Program(as_role("clerk")).run()
    assert (indexes(url), warnings(caplog)) == (4, [warning])


@pytest.mark.requires("pgbouncer")
async def test_behind_a_pooler_a_script_logs_the_statements_once(server, url, caplog):
    with pgbouncer(server, pool_mode="transaction") as port:
        pooled = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        await Program(pooled).run(3)
        [warning] = warnings(caplog)
        for statement in warning.partition("On a direct connection, run: ")[2].split(";"):
            sql(url, statement)
        await Program(pooled).run()
    assert (indexes(url), warnings(caplog)) == (2, [warning])


async def test_scripts_and_an_instance_that_start_together_build_each_index_once(url, caplog):
    await asyncio.gather(Program(url).run(), Program(url).run(), serve_once(url))
    assert (indexes(url), indexes(url, is_valid=False), warnings(caplog)) == (2, 0, [])


@pytest.mark.parametrize("ending", ["finished", "failed"])
async def test_a_slow_build_delays_no_write_and_no_exit_and_the_next_script_completes_it(url, ending, monkeypatch):
    await prepare(url)
    with psycopg.connect(url) as writer, monkeypatch.context() as impatient:
        impatient.setattr(_view_postgres_upkeep, "_BUILD_WAIT_S", 0.01)
        writer.execute("LOCK TABLE synod_state IN ROW EXCLUSIVE MODE")  # the build waits for this transaction
        script = Program(url)
        async with script.app.connect():
            await script.add()
            await wait_until(lambda: sql(url, f"SELECT 1 {BUILDING}"), "the build")
            await script.add()
        if ending == "failed":
            sql(url, f"SELECT pg_terminate_backend(pid, 30000) {BUILDING}")
        await prepare(url)
        assert indexes(url, is_valid=False) == 1
    if ending == "finished":
        await wait_until(lambda: indexes(url) == 1, "the server to finish the index")
    await Program(url).run()
    assert (indexes(url), indexes(url, is_valid=False)) == (2, 0)


async def test_a_script_keeps_its_indexes_beside_an_older_release_for_as_long_as_it_runs(url, monkeypatch):
    monkeypatch.setattr(_view_postgres_upkeep, "RENEWAL_S", 0.05)
    old, script = Program(url, table="founders"), Program(url)
    a_day_passes = "UPDATE synod_state_views SET used_at = used_at - interval '25 hours'"
    renewed = "SELECT count(*) FROM synod_state_views WHERE used_at > now() - interval '1 hour'"
    async with old.app, script.app.connect():
        await script.add()
        sql(url, a_day_passes)
        await wait_until(lambda: sql(url, renewed) == [(4,)], "the renewals")
        with contextlib.closing(Database(url)) as database:
            await drop_unused(database, "club")
    assert indexes(url) == 4


async def test_scripts_with_a_varying_default_do_not_pile_up_indexes(url, monkeypatch, caplog):
    monkeypatch.setattr(_view_postgres_schema, "_IDLE_INDEXES_MAX", 2)
    for run in range(4):
        app, visit = synod.Service("club", state=url), make_dataclass("Visit", [("id", str), ("at", int, run)])
        visits = app.table("/visits/{id}", visit, index=["at"])

        @app.transaction
        async def count(visits=visits):
            await visits.count(at=0)

        async with app.connect():
            await count()
        sql(url, "UPDATE synod_state_views SET used_at = used_at - interval '1 hour'")
    assert indexes(url) == 1 + 2
    assert "use a default_factory" in warnings(caplog)[-1]
