"""Scripts can query tables in PostgreSQL, whichever process came first, and whether or not a table has an index."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import logging

import pytest

import synod
from _waiting import wait_until
from framework.state.state_databases import server, sql, url
from framework.tables.library_world import Member

pytestmark = [pytest.mark.slow, pytest.mark.requires("postgres"), pytest.mark.usefixtures("synod_cell")]

ANN = Member(name="ann", email="ann@example.com")


def declare(url, **table):
    app = synod.Service("library", state=url)
    members = app.table("/members/{name}", Member, **table)

    @app.transaction
    async def add():
        await members.add(ANN.model_copy())

    return app, members, add


@pytest.fixture
def role(url):
    """Return the URL of a role that has some privileges on the existing tables, and cannot create anything."""

    def grant(privileges):
        sql(url, f"GRANT USAGE ON SCHEMA public TO plain; GRANT {privileges} ON ALL TABLES IN SCHEMA public TO plain")
        return url.replace("user=postgres", "user=plain")

    sql(url, "CREATE ROLE plain LOGIN")
    yield grant
    sql(url, "DROP OWNED BY plain; DROP ROLE plain")


def view_indexes(url):
    return sql(url, "SELECT 1 FROM pg_indexes WHERE indexname ^@ 'synod_state_view_'")


async def test_an_instance_prepares_the_queries_of_a_read_only_script_and_builds_indexes_for_its_own(url, role):
    instance, own, add = declare(url)
    async with instance:
        await add()
        await wait_until(lambda: sql(url, "SELECT 1 FROM pg_proc WHERE proname ^@ 'synod'"), "the functions")
        script, members, _ = declare(role("SELECT"))
        async with script.connect():
            assert await members.find() == [ANN]
        assert not view_indexes(url)
        assert await own.count() == 1
        await wait_until(lambda: view_indexes(url), "the index of the keys")


@pytest.mark.parametrize("table", [{}, {"unique": ["email"]}], ids=["plain", "unique"])
async def test_a_script_queries_before_any_instance_has_started(url, table):
    script, members, add = declare(url, **table)
    async with script.connect():
        await add()
        assert await members.find(email=ANN.email) == [ANN]


async def test_a_role_that_cannot_create_functions_is_told_so_only_by_a_query(url, role, caplog):
    owner, _, add = declare(url)
    async with owner.connect():
        await add()
    (instance, own, _), (script, members, _) = declare(role("ALL")), declare(role("ALL"))
    async with instance, script.connect():
        assert await own.get("ann") == ANN
        assert not [one for one in caplog.records if one.levelno >= logging.WARNING and "CREATE" in one.getMessage()]
        for table in (own, members):
            with pytest.raises(synod.UserError, match="Grant this role CREATE"):
                await table.find()
