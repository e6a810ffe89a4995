"""A URL with several hosts follows the primary, and many instances fit into a server's default connections."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

import synod
from client.client_systems import wait_until
from framework.state.postgres.postgres_cluster import primary, route, url_of
from framework.state.postgres.state_pgbouncer import pgbouncer
from synod.framework.state.postgres import Database, _postgres_connections
from synod.framework.state.postgres._postgres_url import DatabaseUrl

pytestmark = [pytest.mark.requires("postgres"), pytest.mark.slow]

NO_LIMIT_S = 600.0
"""A time limit that cannot be what ends a wait."""

REFUSING = SimpleNamespace(host="/nonexistent")


async def host_of(database):
    async with asyncio.timeout(30):
        return (await database.read("SELECT pg_read_file($1)", "postmaster.pid"))[0][0].split("\n")[4]


def as_superuser(*servers):
    return contextlib.closing(Database(url_of(*servers).replace("shop@", "postgres@"), NO_LIMIT_S))


@pytest.mark.parametrize(
    ("url", "variables", "addresses"),
    [
        ("a:1,b,[::1]:3/shop", {}, [("a", 1), ("b", 5432), ("::1", 3)]),
        ("a,%2Frun/shop", {"PGPORT": "7"}, [("a", 7), ("/run", 7)]),
        ("/shop?host=a,::1&port=1,2", {}, [("a", 1), ("::1", 2)]),
        ("/shop?host=a:1&host=b:2", {}, [("a", 1), ("b", 2)]),
        ("/shop", {"PGHOST": "a,::1", "PGPORT": "1,"}, [("a", 1), ("::1", 5432)]),
        ("/shop?service=shop", {"PGHOST": "x,y"}, [("a", 9), ("b", 9)]),
        ("a/shop", {"PGHOST": "x,y"}, []),
    ],
)
def test_hosts_get_their_ports_as_in_libpq(url, variables, addresses, monkeypatch, tmp_path):
    (tmp_path / "services").write_text("[shop]\nhost=a,b\nport=9\n")
    for name, value in {"PGPORT": "", "PGSERVICEFILE": str(tmp_path / "services"), **variables}.items():
        monkeypatch.setenv(name, value)
    assert DatabaseUrl(f"postgresql://{url}").addresses == addresses
    with pytest.raises(synod.UserError, match="one for each"):
        DatabaseUrl("postgresql:///shop?host=a,b,c&port=1,2")


async def test_the_primary_is_found_behind_hosts_that_are_silent_refusing_or_standbys(primary, route):
    standby, route.is_silent = await primary.standby(is_synchronous=False), True
    with as_superuser(route, REFUSING, standby, primary) as database:
        assert await host_of(database) == primary.host
    with (
        as_superuser(REFUSING, standby) as database,
        pytest.raises(synod.Unavailable, match=r"No such file.*read-only"),
    ):
        await host_of(database)
    with (
        contextlib.closing(Database(url_of(route, primary).replace("shop@", "ann@"), 1)) as database,
        pytest.raises(synod.UserError, match='"ann" does not exist'),
    ):
        await database.read("SELECT 1")


async def test_a_statement_on_a_silent_route_moves_to_another_route(primary, route):
    with as_superuser(route, primary) as database:
        await host_of(database)
        route.is_silent = True
        assert await host_of(database) == primary.host


async def test_a_promotion_ends_the_statements_on_a_silent_primary(primary, route):
    standby = await primary.standby(is_synchronous=True)
    with as_superuser(route, standby) as database:
        assert await host_of(database) == primary.host
        route.is_silent = True
        write = asyncio.create_task(database.write("CREATE TABLE t ()"))
        read = asyncio.create_task(host_of(database))
        await asyncio.to_thread(standby.run, "pg_ctl", "promote")
        assert await read == standby.host
        with pytest.raises(synod.OutcomeUnknown):
            await write


async def test_a_replaced_primary_is_left_for_good_although_it_accepts_writes(primary):
    standby = await primary.standby(is_synchronous=False)
    with contextlib.closing(Database(url_of(primary, standby))) as database:
        await database.read("SELECT 1")
        standby.run("pg_ctl", "promote")
        await wait_until(lambda: database.interruptions, "the failover")
        await database.write("CREATE TABLE t ()")
        assert standby.sql("SELECT count(*) FROM t") == [(0,)]
        with as_superuser(primary, standby) as started_later:

            async def has_found_it():
                return await host_of(started_later) == standby.host

            await wait_until(has_found_it, "the later timeline")
        standby.run("pg_ctl", "stop", "-m", "immediate")
        for _ in range(12):  # spans several checks of the hosts
            with pytest.raises(synod.Unavailable):
                await database.read("SELECT 1")
            await asyncio.sleep(0.1)


async def test_busy_instances_leave_connections_for_new_ones_and_give_them_back(primary, monkeypatch):
    monkeypatch.setattr(_postgres_connections, "SPARE_S", 0.5)
    with contextlib.ExitStack() as stack:

        def start():
            return stack.enter_context(contextlib.closing(Database(url_of(primary), 30)))

        async def load(database):
            while not is_over:
                await database.read("SELECT pg_sleep($1)", 0.2)

        is_over = False
        loads = asyncio.gather(*(load(database) for database in [start() for _ in range(12)] for _ in range(12)))
        await wait_until(lambda: primary.sessions() >= 65, "the load")
        for _ in range(12):
            await start().read("SELECT 1")
        is_over = True
        await loads
        await wait_until(lambda: primary.sessions() == 24, "one connection for each")


async def test_statements_wait_for_a_connection_on_a_full_server(primary, caplog):
    primary.sql("ALTER ROLE shop CONNECTION LIMIT 1")
    first, second = Database(url_of(primary), 30), Database(url_of(primary), 30)
    with contextlib.closing(first), contextlib.closing(second):
        await asyncio.gather(*(first.read("SELECT pg_sleep($1)", 0.05) for _ in range(10)))
        with (
            contextlib.closing(Database(url_of(primary), 0.1)) as impatient,
            pytest.raises(synod.Unavailable, match=r"too many connections.*connection_limit"),
        ):
            await impatient.read("SELECT 1")
        caplog.clear()
        read = asyncio.create_task(second.read("SELECT $1::int", 1))
        await wait_until(lambda: "max_connections" in caplog.text, "the warning")
        first.close()
        assert await read == [(1,)]


@pytest.mark.requires("pgbouncer")
@pytest.mark.parametrize("lists_primary", [True, False], ids=["two poolers", "one pooler"])
async def test_a_promoted_standby_is_used_although_its_pooler_still_calls_it_a_standby(primary, lists_primary):
    standby = await primary.standby(is_synchronous=False)
    with (
        pgbouncer(primary.host, pool_mode="transaction") as first,
        pgbouncer(standby.host, pool_mode="transaction") as second,
    ):
        hosts = f"127.0.0.1:{first},127.0.0.1:{second}" if lists_primary else f"127.0.0.1:{second}"
        url = f"postgresql://postgres@{hosts}/postgres"
        with (
            contextlib.closing(Database(f"postgresql://postgres@127.0.0.1:{second}/postgres", NO_LIMIT_S)) as early,
            pytest.raises(synod.Unavailable, match="is read-only"),
        ):
            await host_of(early)
        with contextlib.closing(Database(url, NO_LIMIT_S)) as running:
            if lists_primary:
                assert await host_of(running) == primary.host
            standby.run("pg_ctl", "promote")
            await wait_until(lambda: running.interruptions or not lists_primary, "the failover")
            await running.write("CREATE TABLE t ()")
        assert standby.sql("SELECT count(*) FROM t") == [(0,)]


async def test_a_standby_serves_no_reads(primary):
    with (
        as_superuser(await primary.standby(is_synchronous=False)) as database,
        pytest.raises(synod.Unavailable, match="is read-only"),
    ):
        await host_of(database)
