"""`synod restore --cell` follows the rules of an import: no instance sees a partial, mixed or misplaced state."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import json

import pytest
from starlette.testclient import TestClient

import synod
from _peers import JVM, ZooKeeper
from framework.state.admin.backups_world import KEY, ROOT, back_up, cell, hosts
from framework.state.state_commands import run
from framework.state.state_databases import server, url
from framework.state.state_world import once, shop
from synod.client import Unavailable
from synod.framework.state.admin import StateRestore
from synod.framework.state.location import open_store, options_of
from synod.tools.backup import _restore_online

pytestmark = pytest.mark.slow


def put(*words, name="shop", **stocks):
    lines = [json.dumps({"key": f"/items/{sku}", "state": {"stock": stock}}) for sku, stock in stocks.items()]
    run("state", name, "--import", "-", "--overwrite", *words, stdin="\n".join(lines))


def stocks(*words, name="shop"):
    rows = map(json.loads, run("state", name, "--export", *words).stdout.splitlines())
    return {row["key"].removeprefix("/items/"): row["state"]["stock"] for row in rows}


def start(state=True):
    async def open_and_close():
        async with synod.connect() as cell:
            await (await open_store(options_of(state, None), cell, "shop")).close()

    asyncio.run(open_and_close())


@contextlib.contextmanager
def interrupted():
    """Fail a restore after its first transaction that creates or deletes something within a state."""
    batches = _restore_online._batches

    def first_only(changes):
        for batch in batches(changes):
            yield batch
            if batch[-1].path.count("/") > 2:
                raise Unavailable("interrupted")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_restore_online, "_batches", first_only)
        yield


def test_a_restore_is_refused_while_an_instance_runs(back_up, cell):
    put(a=1)
    put(name="other", a=1)
    restore = back_up()
    put(name="other", a=2)
    with TestClient(shop()) as client:
        client.post("/items/a")
        for below in ("/", "/state", ROOT, f"{ROOT}/keys", KEY, f"{ROOT}/location"):
            assert "in use by 1 of its instances" in restore(below, code=2).stderr
        assert stocks() == stocks(name="other") == {"a": 2}
        restore("/state/other")
    assert (stocks(), stocks(name="other")) == ({"a": 2}, {"a": 1})


def test_a_restored_key_loses_a_later_time_to_live(back_up, cell):
    """The znode even has the backup's value, as a restore by 0.3.0 has left it."""
    put(a=1)
    restore, (value, _) = back_up(), cell.get(KEY)
    for below in (ROOT, KEY):
        put("--ttl", "1h", a=2)
        expiring = cell.set(KEY, value)
        restore(below)
        assert cell.exists(KEY).czxid > expiring.czxid
        assert stocks() == {"a": 1}


def test_stored_responses_match_the_restored_keys(back_up):
    with TestClient(shop()) as client:
        client.post("/items/a", headers=once("before"))
    restore = back_up()
    with TestClient(shop()) as client:
        client.post("/items/a", headers=once("after"))
    for below in (KEY, f"{ROOT}/answers"):
        assert f"pass --below {ROOT}." in restore(below, code=2).stderr
    restore(f"{ROOT}/keys")
    with TestClient(shop()) as client:
        assert "idempotent-replayed" in client.post("/items/a", headers=once("before")).headers
        assert "idempotent-replayed" not in client.post("/items/a", headers=once("after")).headers
    assert stocks() == {"a": 2}


def test_one_key_is_restored_alone_and_limits_are_checked_first(back_up):
    put(a=1, b=1)
    run("state", "shop", "--limit-keys", "2")
    restore = back_up()
    put(a=2, b=2)
    assert json.loads(restore(KEY).stdout)["changed"] == 1
    run("state", "shop", "--limit-keys", "1")
    assert "--limit-keys" in restore(code=1).stderr
    assert stocks() == {"a": 1, "b": 2}
    run("state", "shop", "--delete", "--yes")
    assert "lacks the rest" in restore(KEY, code=2).stderr
    restore()
    keys = json.loads(run("state", "shop", "--json").stdout)["keys"]
    assert (keys["count"], keys["count_max"]) == (2, 2)


def test_no_instance_starts_until_an_interrupted_restore_is_repeated(back_up, cell, monkeypatch):
    put(a=1)
    restore = back_up()
    for below in ("/", ROOT):
        run("state", "shop", "--delete", "--yes")
        with interrupted():
            restore(below, code=3)
        with pytest.raises(synod.UserError, match=f"synod restore .* --below {below} --force` was interrupted"):
            start()
    assert "No instance can start" in run("state", "shop").stdout
    assert "was interrupted" in restore(KEY, code=2).stderr
    restore_half = back_up()
    killed = cell.create(f"{ROOT}/clients/command", ephemeral=True)
    with monkeypatch.context() as patch:  # the killed command's session ends once the restore says that it waits
        patch.setattr("synod.tools.cli._restore.print_error", lambda text: "waiting" in text and cell.delete(killed))
        restore()
    start()
    assert stocks() == {"a": 1}
    assert "may be incomplete" in restore_half().stderr
    with pytest.raises(synod.UserError, match="was interrupted"):
        start()


def test_a_restore_that_has_lost_its_session_writes_no_more(back_up, cell, monkeypatch):
    put(a=1)
    clear = StateRestore.clear

    async def suspended(state):
        await clear(state)
        await state.locator.cell.delete(state.locator.command_path)

    monkeypatch.setattr(StateRestore, "clear", suspended)
    back_up()(code=3)
    assert cell.exists(KEY) is None


def test_the_whole_tree_has_chroots_systems_newer_states_and_foreign_znodes(back_up, hosts, cell):
    staging, newer = ("--cell", f"{hosts}/staging"), ("--cell", f"{hosts}/newer")
    put(*staging, name="system:orders", a=1)
    cell.ensure_path("/state/texas")
    cell.create("/state/texas/location", b"south")
    restore = back_up()
    put(*staging, name="system:orders", a=2, b=2)
    put(*newer, a=1)
    cell.set("/state/texas/location", b"north")
    cell.set("/staging/state/system:orders/location", b"damaged")
    with interrupted():
        restore("/", code=3)
    for words in (("shop", *newer), ("system:orders", *staging)):
        assert "was interrupted" in run("state", *words, "--export", code=2).stderr
    restore("/")
    assert stocks(*staging, name="system:orders") == {"a": 1}
    assert cell.exists("/newer") is None
    assert (cell.children("/state/texas"), cell.get("/state/texas/location")[0]) == (["location"], b"south")


def test_acls_and_the_records_of_keys_are_restored(back_up, cell):
    with TestClient(shop()) as client:
        client.post("/items/a")
    paths = [ROOT, KEY, *(f"{ROOT}/{name}" for name in ("keys", "location", "clients", "shapes", "types"))]
    for path in paths:
        run("acl", "set", path, "ip:127.0.0.1=all")

    def contents():
        return [(cell.get(path)[0], run("acl", "get", path).stdout) for path in paths]

    restore, before = back_up(), contents()
    run("state", "shop", "--delete", "--yes")
    for _ in range(2):
        restore()
        assert contents() == before
    run("acl", "set", KEY, "world:anyone=admin")
    assert "only a part" in restore(code=1).stderr


@pytest.mark.requires("postgres")
def test_a_restore_never_switches_the_store(back_up, cell, url):
    database = ("--database", url)
    cell.create("/app")
    without_state = back_up()
    put(a=1)
    in_cell = back_up()
    run("state", "shop", "--move-to", "postgresql", *database)
    in_database = back_up()
    put(*database, a=2)
    assert "--move-to cell" in in_cell(code=2).stderr
    for restore in (without_state, in_database):
        assert "were not restored" in restore("/").stderr
        assert "in PostgreSQL" in run("state", "shop").stdout
    run("state", "shop", "--forget-database", "--yes")
    with interrupted():
        in_database(code=3)
    in_database()
    start(url)
    run("state", "shop", "--move-to", "cell", *database)
    assert "has moved" in in_database(code=2).stderr
    assert stocks() == {"a": 2}
    in_cell()
    assert stocks() == {"a": 1}


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
@pytest.mark.parametrize("can_expire", ["true", "false"])
def test_state_is_restored_into_zookeeper(back_up, tmp_path_factory, monkeypatch, can_expire):
    with TestClient(shop()) as client:
        client.post("/items/a")
    lasting = back_up()
    put("--ttl", "1h", a=2)
    expiring, jvm = back_up(), (*JVM, f"-Dzookeeper.extendedTypesEnabled={can_expire}")
    with ZooKeeper(tmp_path_factory.mktemp("zookeeper"), 1, tick_ms=1_000, jvm=jvm) as zookeeper:
        monkeypatch.setenv("SYNOD_CELL", zookeeper.hosts)
        with interrupted():
            lasting(into=zookeeper.hosts, code=3)
        with pytest.raises(synod.UserError, match="was interrupted"):
            start()
        lasting(into=zookeeper.hosts)
        expiring(into=zookeeper.hosts, code=0 if can_expire == "true" else 2)
        start()
        assert stocks() == {"a": 2 if can_expire == "true" else 1}
        assert json.loads(run("state", "shop", "--json").stdout)["keys"]["count"] == 1
