"""No write is acknowledged without the synchronous standby, and whatever delays or endangers writes is reported."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib

import psycopg
import pytest

import synod
from client.client_systems import wait_until
from framework.state.postgres.postgres_cluster import primary, url_of
from framework.state.postgres.postgres_world import ONE, REQUEST, TWO, Unaware, opened, put
from framework.stores.postgres_server import programs
from synod.framework.state.postgres import PostgresRows, _postgres_durability, _postgres_pool

pytestmark = [pytest.mark.requires("postgres"), pytest.mark.slow]

WAITS = "wait_event = 'SyncRep'"


@pytest.fixture
def url(primary, monkeypatch):
    monkeypatch.setattr(_postgres_durability, "CHECK_S", 0.1)
    return url_of(primary)


async def test_hanging_commits_are_reported_once_and_take_no_more_connections(primary, opened, caplog):
    store = await opened()
    await primary.set("synchronous_standby_names", "absent")
    with pytest.raises(synod.OutcomeUnknown):
        await put(store, "first", ONE)
    for number in range(5):
        with pytest.raises(synod.Unavailable, match="synchronous standby"):
            await put(store, str(number), ONE)
    assert (primary.sessions(WAITS), await store.read("first")) == (1, b"{}")
    assert caplog.text.count("does not finish commits") == 1
    await primary.set("synchronous_standby_names", "")
    await wait_until(lambda: not store.store.durability.stall, "the recovery")
    await put(store, "first", TWO)


@pytest.mark.parametrize("end", ["pg_cancel_backend", "pg_terminate_backend"])
async def test_a_visible_commit_that_the_standby_lacks_is_not_acknowledged(primary, opened, end):
    store, other = await opened(), await opened()
    await primary.set("synchronous_standby_names", "absent")
    save = asyncio.create_task(put(store, "k", ONE, REQUEST, b"response"))
    await wait_until(lambda: primary.sessions(WAITS), "the commit")
    primary.sql(f"SELECT {end}(pid) FROM pg_stat_activity WHERE {WAITS}")

    async def is_visible():
        return await other.read("k") == ONE

    await wait_until(is_visible, "the end of the wait")
    retries = other.load("k", Unaware(), REQUEST), other.committer.backend.look_up("k", [REQUEST])
    outcomes = await asyncio.gather(save, *retries, return_exceptions=True)
    assert [*map(type, outcomes)] == [synod.OutcomeUnknown, synod.Unavailable, synod.Unavailable]
    await primary.set("synchronous_standby_names", "")
    await wait_until(lambda: not primary.sessions(WAITS), "the recovery")
    assert (await other.load("k", Unaware(), REQUEST)).response == b"response"


async def test_only_replication_that_can_lose_writes_gets_a_warning(primary, opened, url, tmp_path, caplog):
    durability = (await opened()).store.durability
    backup = await asyncio.create_subprocess_exec(
        *(programs() / "pg_basebackup", "-D", tmp_path / "backup", "--max-rate=32k", "--checkpoint=fast", "-Xnone"),
        f"--dbname=host={primary.host} user=postgres application_name=nightly",
    )
    try:
        with psycopg.connect(host=primary.host, user="postgres", replication="database"):
            await wait_until(lambda: primary.sql("SELECT pid FROM pg_stat_progress_basebackup"), "the backup")
            assert len(primary.sql("SELECT pid FROM pg_stat_replication")) == 2
            await durability.check()
            assert not durability.warning
    finally:
        backup.kill()
        await backup.wait()
    for _ in range(2):
        await primary.standby(is_synchronous=False)
    await wait_until(lambda: "only asynchronous standbys" in durability.warning, "the warning")
    assert "only asynchronous standbys" in caplog.text
    await primary.set("synchronous_standby_names", "*")
    await wait_until(lambda: not durability.warning, "the end of the warning")
    for setting in ("local", "remote_write", "off"):
        assert setting in (await opened(at=f"{url}&synchronous_commit={setting}")).store.durability.warning


@pytest.mark.parametrize("is_behind", [False, True])
async def test_a_failover_is_reported_as_a_loss_only_if_it_was_one(primary, opened, is_behind):
    standby = await primary.standby(is_synchronous=True)
    store = await opened(at=url_of(primary, standby), has_tables=True)
    await put(store, "k", ONE)
    guards = await store.committer.backend.guards([0])
    if is_behind:
        await primary.set("synchronous_standby_names", "")
        await standby.set("primary_conninfo", "")
        await wait_until(lambda: not primary.sql("SELECT pid FROM pg_stat_replication"), "the disconnection")
    await put(store, "k", TWO)
    primary.run("pg_ctl", "stop", "-m", "immediate")
    standby.run("pg_ctl", "promote")

    async def is_served():
        with contextlib.suppress(synod.Unavailable):
            return await store.read("k")

    await wait_until(is_served, "the failover")
    await put(store, "other", ONE)
    assert await store.read("k") == (ONE if is_behind else TWO)
    assert ("gone back in time" in store.store.durability.warning) == is_behind
    assert await store.committer.backend.guards([0]) != guards, "an earlier query proves nothing on this server"


async def test_a_locked_row_delays_the_other_writes_only_once(opened, url, monkeypatch, caplog):
    monkeypatch.setattr(_postgres_pool, "STATEMENT_S", 1.5)
    store = await opened()
    await put(store, "locked", ONE)
    with psycopg.connect(url) as other:
        other.execute("SELECT FROM synod_state FOR UPDATE")
        for reason in ("statement timeout", "lock timeout"):
            with pytest.raises(synod.NotApplied, match=reason):
                await put(store, "locked", TWO)
        failed, saved = await asyncio.gather(put(store, "locked", TWO), put(store, "free", TWO), return_exceptions=True)
    assert ("lock timeout" in str(failed), saved) == (True, None)
    assert caplog.text.count("holds locks") == 1
    assert store.store.rows.database.rejections >= 3


async def test_a_role_that_cannot_see_the_standbys_is_told_so(primary, opened, caplog):
    primary.sql("REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    await put(await opened(), "k", ONE)
    assert "is not checked for unsafe standbys" in caplog.text


async def test_a_crash_loses_no_write_although_the_server_commits_asynchronously(primary, opened):
    await primary.set("wal_writer_delay", "10s")
    await primary.set("synchronous_commit", "off")
    store = await opened()
    await put(store, "k", ONE)
    primary.run("pg_ctl", "restart", "-m", "immediate", "-l", "log")
    assert (await store.read("k"), store.store.durability.warning) == (ONE, "")


@pytest.mark.parametrize(("before", "used"), [("on", "on"), ("local", "on"), ("remote_apply", "remote_apply")])
async def test_a_connection_is_never_weaker_than_on_or_than_the_server(primary, url, before, used):
    await primary.set("synchronous_commit", before)
    with contextlib.closing(_postgres_pool.Database(url)) as database:
        assert await database.read("SELECT current_setting($1)", "synchronous_commit") == [(used,)]
        await primary.set("synchronous_commit", "off")
        assert await database.read("SELECT current_setting($1)", "synchronous_commit") == [(used,)]


async def test_a_new_database_refuses_to_drop_the_tables(primary, opened):
    await opened(has_tables=True)
    tables = primary.sql("SELECT tablename FROM pg_tables WHERE tablename ^@ 'synod_'")
    assert ("synod_state",) in tables
    for (table,) in tables:
        with pytest.raises(psycopg.errors.DependentObjectsStillExist):
            primary.sql(f"DROP TABLE {table}")


async def test_the_tables_of_a_move_or_an_import_are_protected_before_any_instance_starts(primary, url):
    with contextlib.closing(_postgres_pool.Database(url)) as database:
        await PostgresRows(database, "", "shop").ensure_id()
    with pytest.raises(psycopg.errors.DependentObjectsStillExist):
        primary.sql("DROP TABLE synod_state")
