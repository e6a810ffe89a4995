"""State in PostgreSQL: no lost update, no half save, honest errors, and no password in them."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import sys
import traceback

import pytest

import synod
from framework.state.postgres.postgres_world import HUNDRED, ONE, REQUEST, TWO, Unaware, opened, proxy, put
from framework.state.state_databases import server, sql, url
from synod.framework.state.location import options_of
from synod.framework.state.models import EMPTY
from synod.framework.state.postgres import _postgres_pool, _postgres_store
from synod.stores import include_name

pytestmark = [pytest.mark.requires("postgres"), pytest.mark.slow]


@pytest.mark.parametrize(
    ("before", "meanwhile", "late"),
    [
        ([ONE], [HUNDRED], TWO),
        ([ONE], [EMPTY, HUNDRED], TWO),
        ([ONE], [EMPTY], TWO),
        ([ONE], [HUNDRED], EMPTY),
        ([], [HUNDRED], TWO),
    ],
    ids=["changed", "recreated", "deleted", "late-delete", "created"],
)
async def test_a_stale_owner_saves_neither_state_nor_response(opened, before, meanwhile, late):
    old, new = await opened(), await opened()
    for state in before:
        await put(old, "k", state)
    stale = await old.load("k", Unaware(), REQUEST)
    for state in meanwhile:
        await put(new, "k", state)
    with pytest.raises(synod.NotApplied, match="changed by another process"):
        await stale.save(late, b"response")
    entry = await old.load("k", Unaware(), REQUEST)
    assert (entry.state, entry.response) == (meanwhile[-1], None)


async def test_keys_and_states_come_back_unchanged(opened, url):
    store, state = await opened(), '{"z":"\\u0000","a":1e+100,"苹果":"\u2028"}'.encode()
    keys = ["", "\0", "%00", "\ud800", "苹果'", "".join(map(chr, range(1000, 6000)))]
    for key in keys:
        await put(store, key, state)
    assert {key: value async for page in store.pages() for key, value in page} == dict.fromkeys(keys, state)
    tables = sql(url, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    assert [include_name(name, "table", {}) for [name] in tables] == [False] * 4


async def test_services_and_chroots_are_kept_apart(opened, synod_cell):
    synod_cell.connect_blocking().create("/staging")
    stores = [await opened(), await opened("other"), await opened(chroot="/staging")]
    for number, store in enumerate(stores):
        await put(store, "k", b'{"n":%d}' % number, REQUEST, b"response")
    assert [await store.read("k") for store in stores] == [b'{"n":0}', ONE, TWO]


async def test_expired_rows_are_ignored_replaced_and_deleted(opened, url, monkeypatch):
    store = await opened(ttl_s=3600)
    for key in ("again", "gone", "kept"):
        await put(store, key, ONE, REQUEST, b"response")
    assert sql(url, "SELECT DISTINCT round(extract(epoch FROM expires_at - now()) / 600) FROM synod_state") == [(6,)]
    sql(url, "UPDATE synod_state SET expires_at = now() WHERE key <> 'kept'")
    sql(url, "UPDATE synod_state_responses SET expires_at = now()")
    entry = await store.load("again", Unaware(), REQUEST)
    assert (entry.state, entry.response) == (EMPTY, None)
    await entry.save(TWO, b"new")
    monkeypatch.setattr(_postgres_store, "CLEANUP_S", 0.01)
    await opened()
    async with asyncio.timeout(30):
        while sql(url, "SELECT count(*) FROM synod_state_responses") != [(1,)]:  # noqa: ASYNC110 -- nothing to await
            await asyncio.sleep(0.01)
    assert sql(url, "SELECT key FROM synod_state ORDER BY key") == [("again",), ("kept",)]


async def test_a_lost_commit_is_resolved_or_reported(proxy, opened):
    store = await opened(at=proxy.url)
    for state in (HUNDRED, ONE):  # prepares the statement, so that a save is one round trip
        await put(store, "k", state)
    entry = await store.load("k", Unaware(), None)
    proxy.fault = "response"
    await entry.save(TWO, None)
    assert (proxy.fault, await store.read("k")) == (None, TWO)
    proxy.fault = "request"
    with pytest.raises(synod.OutcomeUnknown, match="did not confirm"):
        await entry.save(HUNDRED, None)
    assert await store.read("k") == TWO


async def test_it_reconnects_after_an_outage(proxy, opened, url):
    store = await opened(at=proxy.url)
    await asyncio.gather(*(put(store, str(number), ONE) for number in range(4)))
    sql(
        url,
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'postgres' AND pid <> pg_backend_pid()",
    )
    assert await store.read("0") == ONE
    proxy.fault = "down"
    for _ in range(_postgres_pool.CONNECTIONS_MAX + 1):  # failures use up no slot of the pool
        with pytest.raises(synod.Unavailable, match="could not be read") as caught:
            await store.read("0")
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))
    proxy.fault = None
    await put(store, "0", TWO)
    assert await store.read("0") == TWO


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ("postgresql://ann:hunter2/x@/postgres?host={server}", "not valid"),
        ("postgresql://ann:x@hunter2@/postgres?host={server}", "not valid"),
        ("postgresql://ann:hunter2#x@/postgres?host={server}", "not valid"),
        ("postgresql://ann:hunter2/postgres?host={server}", "not valid"),
        ("postgresql://ann:hunter2@/postgres?host={server}&sslmode=hunter2", "not valid"),
        ("postgresql://ann:hunter2@/postgres?host={server}", 'role "ann" does not exist'),
        ("postgresql://postgres@/missing?host={server}&password=hunter2", 'database "missing" does not exist'),
        ("postgresql://postgres:hunter2@/postgres?host={server}&default_transaction_read_only=on", "is read-only"),
    ],
)
async def test_a_wrong_url_is_explained_without_its_password(opened, server, given, why):
    with pytest.raises(synod.NotApplied, match=why) as caught:
        await opened(at=given.format(server=server))
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


async def test_a_missing_driver_and_lossy_commits_are_reported(opened, url, monkeypatch, caplog):
    await opened(at=f"{url}&synchronous_commit=off&password=hunter2")
    assert "can lose acknowledged writes" in caplog.text
    assert "hunter2" not in caplog.text + repr(options_of(f"{url}&password=hunter2", None))
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    with pytest.raises(synod.UserError, match="pip install asyncpg"):
        await opened()


async def test_an_instance_with_another_store_is_refused(opened, url):
    await opened("a", at=True)
    with pytest.raises(synod.UserError, match=r"is in the cell, but .* --move-to postgresql"):
        await opened("a")
    await opened("b")
    with pytest.raises(synod.UserError, match=r"is in PostgreSQL at .* --move-to cell"):
        await opened("b", at=True)
    sql(url, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    with pytest.raises(synod.UserError, match="does not have it"):
        await opened("b")


def test_the_functions_of_a_system_keep_their_state_in_the_database(synod_cell, url):
    def add(request):
        item = synod.state()
        item["count"] = item.get("count", 0) + 1
        return item["count"]

    for count in (1, 2):
        with synod.DistributedSystem([add], synod_cell.hosts, state=url) as system:
            assert system.process_request(synod.Request("write", 17)).value == count


def test_the_handlers_of_a_distributed_system_share_their_state(url, synod_cell):
    def count(request):
        state = synod.state()
        if request.type == "write":
            state["count"] = state.get("count", 0) + 1
        return state["count"]

    for expected in (1, 2):
        with synod.DistributedSystem([count, count], synod_cell.hosts, state=url) as system:
            assert system.process_request(synod.Request("write", b"\0\xff")).value == expected
            assert system.process_request(synod.Request("read", b"\0\xff")).value == expected
    assert sql(url, "SELECT name, value->>'count' FROM synod_state") == [("system:default", "2")]
