"""A session of PostgreSQL plans the queries that its commits repeat only once, and nothing stays prepared behind a pooler."""

# ruff: noqa: F401, F811 -- imported fixtures

import itertools
from functools import partial

import pytest

from framework.state.postgres.state_pgbouncer import MODES, empty_database
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards
from framework.tables.library_world import Library, Loan
from framework.tables.query_probes import runs_of
from synod.framework.state.postgres import _postgres_prepared

pytestmark = [pytest.mark.slow, pytest.mark.requires("postgres"), pytest.mark.usefixtures("synod_cell")]

PREPARED = "SELECT statement, generic_plans, custom_plans FROM pg_prepared_statements WHERE from_sql"

# Only a session itself sees its prepared statements.
_WATCH = f"""
    CREATE TABLE seen (statement text, generic_plans int8, custom_plans int8);
    CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        DELETE FROM seen; INSERT INTO seen {PREPARED}; RETURN NULL; END $$;
    CREATE TRIGGER watch AFTER INSERT ON synod_state EXECUTE FUNCTION watch()
"""


@pytest.fixture
async def library(url):
    """An instance with one connection. After each commit, the table `seen` has the queries that are prepared there."""
    library = Library(state=f"{url}&connection_limit=1")
    async with library.app.connect():
        await runs_of(library, library.loans.count)
        sql(url, _WATCH)
        yield library


_books = itertools.count()


async def check(library, *queries, writes=True):
    """Run a transaction with these queries, whose results a new loan changes."""

    async def run_all():
        return [await query() for query in queries]

    first, second = await runs_of(library, run_all, partial(library.put, Loan("ann", next(_books))), writes=writes)
    assert second == [count + 1 for count in first]


def forms(library):
    filters = [{"member": "ann"}, {"shelf": "a"}, {"book__gte": 0}]
    return [partial(library.loans.count, **condition) for condition in filters]


@pytest.mark.parametrize("writes", [True, False])
async def test_queries_in_any_order_share_one_plan_without_their_values(library, url, writes):
    for queries in itertools.permutations(forms(library)):
        await check(library, *queries, writes=writes)
    await library.put(Loan("bob", 1))
    [(statement, generic_plans, custom_plans)] = sql(url, "SELECT * FROM seen WHERE statement ~ 'UNION ALL'")
    assert (generic_plans >= 6, custom_plans, "ann" in statement) == (True, 0, False)


async def test_a_new_query_replaces_the_least_recently_used_one(library, url, monkeypatch):
    monkeypatch.setattr(_postgres_prepared, "PREPARED_MAX", 2)
    frequent, *rare = forms(library)
    for query in rare * 2:
        await check(library, frequent)
        await check(library, query)
    runs = sorted(count for [count] in sql(url, "SELECT generic_plans FROM seen"))
    assert (len(runs), runs[0] <= 2, runs[1] >= 4) == (2, True, True)


@pytest.mark.parametrize("writes", [True, False])
async def test_a_commit_survives_the_loss_of_its_prepared_statements(library, url, writes):
    await check(library, library.loans.count, writes=writes)
    deallocate = """CREATE OR REPLACE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE prepared text; BEGIN
        FOR prepared IN SELECT name FROM pg_prepared_statements WHERE from_sql LOOP EXECUTE 'DEALLOCATE ' || prepared; END LOOP;
        RETURN NULL; END $$"""
    sql(url, deallocate)
    await check(library, library.loans.count, writes=writes)


async def test_a_prepared_query_survives_changes_of_the_schema(library, url):
    await check(library, *forms(library))
    indexes = sql(url, "SELECT indexname FROM pg_indexes WHERE indexname ~ '^synod_state_view_'")
    for change in [*(f"DROP INDEX {index}" for [index] in indexes), "ALTER TABLE synod_state ADD COLUMN note text"]:
        sql(url, change)
        await check(library, *forms(library))


@pytest.mark.parametrize("writes", [True, False])
async def test_a_plan_for_a_small_table_is_replaced_when_the_table_has_grown(library, url, writes):
    """No ANALYZE tells the server."""
    fill = """INSERT INTO synod_state SELECT 'other', sha256(n::text::bytea), n, '{}', 'w', NULL
        FROM generate_series(1, 1000) AS n"""
    query, prepared = forms(library)[0], []
    for change in ("SELECT 1", "SELECT 1", fill):
        sql(url, change)
        await check(library, query, writes=writes)
        await library.put(Loan("bob", 1, shelf=str(len(prepared))))
        prepared.append(len(sql(url, "SELECT 1 FROM seen")))
    assert prepared == [prepared[0], prepared[0], prepared[0] + 1]


@pytest.mark.requires("pgbouncer")
@pytest.mark.parametrize(("mode", "parameter"), [*((mode, "") for mode in MODES), ("transaction", "?pgbouncer=true")])
async def test_nothing_stays_prepared_behind_a_pooler(server, mode, parameter):
    with empty_database(server, mode) as pooled:
        async with (library := Library(state=pooled + parameter)).app.connect():
            await runs_of(library, library.loans.count)
            sql(pooled, _WATCH.replace("DELETE FROM seen;", ""))
            for writes in (True, False):
                await check(library, *forms(library), writes=writes)
        assert sql(pooled, "SELECT * FROM seen") == []
