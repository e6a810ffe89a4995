"""`synod state --export` and `--sql` read one moment of the state, and SQL keeps each value as it is."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import dataclasses
import json
import os
import random
import shlex
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from types import SimpleNamespace

import duckdb
import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod
from _cells import PATIENCE_S, SYNOD, Replica, http, wait_for
from _docs import example, page
from framework.state.admin.exported_calls import EXPORT, zookeeper
from framework.state.admin.queried_state import STORES, cell, load, replica, rows, shaped
from framework.state.state_commands import run
from framework.state.state_databases import server, sql, url
from synod.client import Unavailable
from synod.core.tree import TTL, _snapshot, live_znodes
from synod.core.tree._znode import TtlZnode
from synod.formats.state import Layout, Location, StateValue
from synod.framework.state.bulk import Progress
from synod.framework.state.cell import CellRows, _tree_copy
from synod.framework.state.postgres import Database
from synod.tools.cli import _backup
from synod.tools.cli.state import _sql

pytestmark = pytest.mark.slow

with_postgres = pytest.mark.requires("postgres")
ACCOUNTS = 450


@contextlib.contextmanager
def transfers(state):
    """Keep money moving, in transactions and in stored calls. Yield a function that waits for ten more transfers."""
    api, made, is_over = FastAPI(), [], threading.Event()
    app = synod.Service("bank", api, key="/accounts/{name}", state=state, atomic=True, session_timeout_ms=20_000)

    @app.writes(key="/accounts/{name}")
    async def credit(name: str, cents: int):
        synod.state()["cents"] += cents

    @api.post("/accounts/{name}")
    async def pay(name: str, to: str, cents: int):
        synod.state()["cents"] -= cents
        if cents % 2:
            await credit(to, cents)
        else:
            credit.send_after(cents % 3, to, cents)

    def keep_paying(client):
        seeded = random.Random(1)
        while not is_over.is_set():
            payer, payee = seeded.sample(range(ACCOUNTS), 2)
            made.append(client.post(f"/accounts/{payer}?to={payee}&cents={seeded.randrange(10**9)}").raise_for_status())

    def wait_for_more():
        count = len(made) + 10
        wait_for(lambda: len(made) >= count or (paying.done() and paying.result()), "more transfers")

    with TestClient(app) as client, ThreadPoolExecutor() as pool:
        paying = pool.submit(keep_paying, client)
        try:
            wait_for_more()
            yield wait_for_more
        finally:
            is_over.set()


@pytest.mark.parametrize("store", STORES)
def test_the_total_of_a_bank_is_exact_while_money_moves(store, cell, request, monkeypatch):
    url = request.getfixturevalue("url") if store == "postgres" else None
    where, pauses = ("--database", url) if url else (), []
    load({f"/accounts/{number}": {"cents": 1} for number in range(ACCOUNTS)}, *where, name="bank")

    def pausing_step(*_):
        counts = []

        def advance(count):
            counts.append(count)
            if sum(counts) % 200 == 0:
                pauses.append(wait_for_more())

        return advance

    with transfers(url or True) as wait_for_more:
        monkeypatch.setattr(Progress, "step", pausing_step)
        export = run("state", "bank", "--export", *where)
        lines = list(map(json.loads, export.stdout.splitlines()))
        assert sum((line.get("state") or line["arguments"])["cents"] for line in lines) == ACCOUNTS
        assert (export.stderr, len(pauses) >= 2) == ("", True)
        assert rows(example(page("guide/state"), "total"), *where, name="bank") == [{"total": ACCOUNTS}]


@pytest.mark.parametrize("store", STORES)
def test_without_temporary_space_an_export_has_the_same_lines(store, cell, request, monkeypatch):
    where = ("--database", request.getfixturevalue("url")) if store == "postgres" else ()
    load({f"/items/{name}": {"a": "é\0"} for name in (*range(600), "%41", "苹", "\ud800")}, *where)
    run("state", "shop", "--import", "-", "--missing-calls", "add", *where, stdin=EXPORT)
    load({"/items/expiring": {"a": 1}}, "--ttl", "1h", *where)
    load({"/items/other": {"a": 1}}, *where, name="shop2")
    snapshot = run("state", "shop", "--export", "--snapshot", *where)
    assert rows("SELECT count(*) AS n, count(expires_at) AS expiring FROM state", *where) == [{"n": 605, "expiring": 1}]
    assert rows("SELECT max(failures) AS n FROM calls", *where) == [{"n": 2}]

    def full(name, connect=sqlite3.connect):
        (connection := connect(name)).execute("PRAGMA max_page_count = 2")
        return connection

    monkeypatch.setattr(sqlite3, "connect", full)
    assert "Set TMPDIR" in run("state", "shop", "--export", "--snapshot", *where, code=2).stderr
    paged = run("state", "shop", "--export", *where)
    assert (paged.stdout, paged.stderr) == (snapshot.stdout, snapshot.stderr)


@pytest.mark.parametrize(
    ("store", "cure"),
    [
        ("no admin port", "operator's login"),
        pytest.param("zookeeper", "synod import", marks=[pytest.mark.thorough, pytest.mark.requires("zookeeper")]),
    ],
)
def test_without_a_snapshot_an_export_succeeds_and_the_other_commands_fail(
    store, cure, synod_cell, request, monkeypatch
):
    if store == "zookeeper":
        monkeypatch.setenv("SYNOD_CELL", request.getfixturevalue("zookeeper").hosts)
    load({"/items/a": {"stock": 1}})
    with TestClient(synod.Service("shop", FastAPI(), key="/items/{sku}", state=True)):
        export = run("state", "shop", "--export")
    assert (json.loads(export.stdout)["key"], export.stderr) == ("/items/a", "")
    for words in (("--export", "--snapshot"), ("--sql", "FROM state")):
        refused = run("state", "shop", *words, code=2)
        assert (refused.stdout, cure in refused.stderr) == ("", True)


@pytest.fixture(
    params=["cell", pytest.param("zookeeper", marks=[pytest.mark.thorough, pytest.mark.requires("zookeeper")])]
)
def no_snapshot(request, synod_cell, monkeypatch):
    if request.param == "zookeeper":
        monkeypatch.setenv("SYNOD_CELL", request.getfixturevalue("zookeeper").hosts)
    load({f"/accounts/{number}": {"cents": 1} for number in range(ACCOUNTS)}, name="bank")


@contextlib.contextmanager
def changes_while_reading(monkeypatch, count):
    """After each of so many reads of an export, move a cent to a new account or to a timer, and delete the old account."""
    app, left = synod.Service("bank", session_timeout_ms=20_000), iter(range(count))
    accounts = app.table("/accounts/{name}", dataclasses.make_dataclass("Account", [("name", str), ("cents", int)]))

    @app.task
    async def credit(cents: int):
        pass

    @app.transaction
    async def move(number: int):
        account = await accounts.get(str(number))
        if number % 2:
            credit.send_after(3600, account.cents)
        else:
            await accounts.add(dataclasses.replace(account, name=f"new{number}"))
        await accounts.delete(account.name)

    read = CellRows._read

    async def read_and_change(*arguments):
        row = await read(*arguments)
        if (number := next(left, None)) is not None:
            await asyncio.to_thread(client.portal.call, move, number)
        return row

    with TestClient(app) as client:
        monkeypatch.setattr(CellRows, "_read", read_and_change)
        yield


def test_without_a_snapshot_an_export_has_the_exact_total(no_snapshot, monkeypatch):
    with changes_while_reading(monkeypatch, 40):
        export = run("state", "bank", "--export")
    lines = list(map(json.loads, export.stdout.splitlines()))
    assert sum((line.get("state") or line["arguments"])["cents"] for line in lines) == ACCOUNTS
    assert (sum("call" in line for line in lines), sum("new" in line.get("key", "") for line in lines)) == (20, 20)


def test_without_a_snapshot_or_a_pause_an_export_fails(no_snapshot, monkeypatch):
    monkeypatch.setattr(_tree_copy, "PATIENCE_S", -1)
    with changes_while_reading(monkeypatch, 40):
        refused = run("state", "bank", "--export", code=2)
    assert (refused.stdout, "Stop all instances" in refused.stderr) == ("", True)


def test_an_export_that_has_lost_its_watch_fails(synod_cell, monkeypatch):
    load({"/items/a": {"stock": 1}})
    read = CellRows._read

    async def read_and_reconnect(self, *arguments):
        row = await read(self, *arguments)
        synod_cell.cut(self._cell)
        await self._cell.sync()
        return row

    monkeypatch.setattr(CellRows, "_read", read_and_reconnect)
    refused = run("state", "shop", "--export", code=3)
    assert (refused.stdout, "was interrupted" in refused.stderr) == ("", True)


def test_a_download_is_not_recorded_as_a_backup_and_has_no_name(tmp_path, monkeypatch):
    (temporary := tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    with Replica(tmp_path) as replica:
        monkeypatch.setenv("SYNOD_CELL", replica.hosts)
        load({"/items/a": {"stock": 1}})
        run("state", "shop", "--export", "--snapshot")
        with _backup.backups_of(replica.hosts, PATIENCE_S).open_unrecorded():
            assert list(temporary.iterdir()) == []
        assert json.loads(http(replica.http_port, "/status")[1])["last_backup"] is None


def test_the_snapshot_of_another_cell_is_refused(cell, monkeypatch):
    """Through a forwarded client port, a replica's admin address on loopback may lead to a local cell."""
    load({"/items/a": {"stock": 1}})
    find = _backup.find_replicas
    monkeypatch.setattr(_backup, "find_replicas", lambda *given: [dataclasses.replace(find(*given)[0], cell_id="ab")])
    assert "another cell" in run("state", "shop", "--sql", "FROM state", code=2).stderr


def test_a_znode_that_waits_for_its_deletion_is_left_out(monkeypatch):
    head = _snapshot.Head(slot=1, zxid=1, cell_time_ms=5_000, opening=(1, 1), level=3, origins={}, configuration=b"")
    acl = type("Acl", (), {"wire": b""})
    nodes = [TtlZnode(b"/%d" % ttl_ms, b"", acl, 1, 7, TTL + ttl_ms, 0, 0, 3_000) for ttl_ms in (1_000, 4_000)]
    records = [(_snapshot.KIND_HEAD, head.encode()), *((_snapshot.KIND_ZNODE, node.record()) for node in nodes)]
    monkeypatch.setattr(_snapshot, "read_records", lambda *_: records)
    assert list(live_znodes([], "/")) == [("/4000", b"", 7, 2_000)]


@with_postgres
async def test_postgresql_sends_one_page_at_a_time_and_a_lost_connection_is_an_error(url):
    with contextlib.closing(Database(url)) as database:
        pages = database.stream("SELECT generate_series(1, $1::int)", 10**9, page_rows=2)
        assert [number for [number] in await anext(pages)] == [1, 2]
        sql(url, "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE query LIKE 'FETCH%'")
        with pytest.raises(Unavailable, match="did not respond"):
            await anext(pages)


def test_a_backup_is_read_without_its_cell_unless_it_lacks_the_keys(cell, replica, tmp_path):
    locations = {
        "moving": Location("cell", unfinished="--move-to postgresql"),
        "partial": Location("cell", unfinished="--import"),
        "moved": Location("postgresql", "db/shop"),
    }
    for name, location in locations.items():
        load({"/items/a": {"stock": 1}}, name=name)
        cell.set(f"/state/{name}/location", location.encode())
    cell.create(Layout("moving").key_path("/items/deleted"), StateValue(b"0" * 16, None, b"{}").encoded())
    run("backup", "monday.synod", "--cell", replica.hosts)
    cell.delete("/state", recursive=True)
    assert rows("SELECT key FROM state", "--from", "monday.synod", name="moving") == [{"key": "/items/a"}]
    piped = run("state", "moving", "--export", "--from", "-", stdin=(tmp_path / "monday.synod").read_bytes())
    assert piped.stdout == '{"key":"/items/a","state":{"stock":1}}\n'
    for name, code, message in (
        ("partial", 2, "may be incomplete"),
        ("moved", 2, "--database URL"),
        ("mvoing", 1, f"/{tmp_path.name}/state/moving"),
    ):
        assert message in run("state", name, "--export", "--from", "monday.synod", code=code).stderr
    assert "no data for moving" in run("state", "moving", "--sql", "FROM state", code=1).stderr


def test_parquet_has_each_value_exactly(cell):
    fields = {
        "signed": ("BIGINT", -(2**63), 2**63 - 1),
        "huge": ("DECIMAL(38,0)", -1, 2**100 + 1),
        "price": ("DOUBLE", 2, 0.1 + 0.2),
        "code": ("VARCHAR", "10-11-12", "2026-03-01"),
        "rare": ("BOOLEAN", None, True),
        "tags": ("VARCHAR[]", [], ["10:00:00", None]),
        "address": ("STRUCT(zip VARCHAR, floor BIGINT)", None, {"zip": "007", "floor": -1}),
        "a\"'/~ DATE,": ("BIGINT", 1, 2),
        "mixed": ("JSON", 1, "1"),
        "rounded": ("JSON", 0.5, 2**53 + 1),
        "endless": ("JSON", 1, 10**40 + 1),
        "cases": ("JSON", {"a": 1}, {"A": 2}),
        "cart": ("JSON", {}, dict.fromkeys(map(str, range(101)), 1)),
    }
    others = {"key": 1, "Code": 2, "": 3, "code.details": {"zone": "UTC"}, "own.details": 4}
    states = [{name: values[at] for name, values in fields.items()} for at in (1, 2)]
    load({"/items/a": states[0] | others, "/items/b": states[1]})
    shaped(cell, "/items/{}")
    run("state", "shop", "--sql", "COPY items TO 'items.parquet'")
    table = duckdb.sql("FROM 'items.parquet' ORDER BY key")
    types = dict(zip(table.columns, map(str, table.types), strict=True))
    assert types == {name: kind for name, (kind, *_) in fields.items()} | {"key": "VARCHAR"} | dict.fromkeys(
        ("key_2", "Code_2", "_", "own.details"), "BIGINT"
    )
    for state, row in zip(states, table.fetchall(), strict=True):
        found = dict(zip(table.columns, row, strict=True))
        assert {name: json.loads(found[name]) if types[name] == "JSON" else found[name] for name in state} == state


def test_each_shape_has_its_own_table(cell):
    tables = {
        "/items/top": "items_top",
        "/items/{}": "items",
        "/items/{}/{}": "items_2",
        "/items/{path}": "items_3",
        "/state/{}": "state_2",
        "/订单/{}": "订单",
        "/{}": "keys",
    }
    keys = {shape.replace("{}", "a").replace("{path}", "a/b/c"): table for shape, table in tables.items()}
    load({key: {"n": 1} for key in keys} | {"/no/shape": {"n": 1}, "/wide/a": dict.fromkeys(map(str, range(1001)), 1)})
    shaped(cell, *tables, "/unused/{}", "/wide/{}")
    selects = " UNION ALL ".join(f"SELECT key, '{table}' AS name FROM {table}" for table in tables.values())
    assert sorted(tuple(row.values()) for row in rows(selects)) == sorted(keys.items())
    assert rows("SELECT key FROM unused") == []
    assert rows("SELECT state->>'1000' AS last, (SELECT count(*) FROM state) AS n FROM wide") == [{"last": "1", "n": 9}]


def test_stored_text_cannot_control_the_terminal_or_break_json(cell, monkeypatch):
    text = '\x1b[2J\x9b\n"NaN"\\ 苹😀\x7f'
    load({"/items/a": {text: text}, "/items/b": {text: "b"}})
    shaped(cell, "/items/{}")
    monkeypatch.setattr(_sql, "_PRINTED_ROWS", 1)
    for words, code in (
        (("FROM items",), 0),
        (("FROM items", "--json"), 0),
        (("SELECT error(#2) FROM items WHERE key = '/items/a'",), 2),
    ):
        result = run("state", "shop", "--sql", *words, code=code)
        output = result.stdout + result.stderr
        assert ("[2J" in output, output.replace("\n", "").isprintable()) == (True, True)
    assert rows("SELECT #2 AS v FROM items ORDER BY key") == [{"v": text}, {"v": "b"}]
    exact = "12345678901234567890.123456789"
    assert rows(f"SELECT {exact} AS a, 'nan'::DOUBLE AS b") == [{"a": Decimal(exact), "b": "NaN"}]


def test_a_mistake_gets_a_clear_error(cell, monkeypatch):
    load({"/items/a": {"stock": 1}})
    shaped(cell, "/items/{}")
    for query in ("FROM itmes", "SELECT stok FROM items", "SELEC 1", "", "SELECT key::INT FROM items", "FROM sql"):
        failed = run("state", "shop", "--sql", query, "--json", code=2)
        assert (failed.stdout, "The tables are calls, items, state." in failed.stderr) == ("", True)
    for words in ("--snapshot", "--from a", "--export --sql 1", "--export --from a --database b"):
        assert "Nothing was changed" in run("state", "shop", *words.split(), code=2).stderr
    assert rows("SELECT current_setting('autoinstall_known_extensions') AS downloads") == [{"downloads": False}]
    monkeypatch.setitem(sys.modules, "duckdb", None)
    assert "pip install duckdb" in run("state", "shop", "--sql", "FROM items", code=2).stderr
    run("state", "shop", "--export", "--snapshot")


def test_the_tables_are_private_and_are_removed_when_a_query_is_terminated(cell, tmp_path):
    load({"/items/a": {"stock": 1}})
    (temporary := tmp_path / "tmp").mkdir()
    query = "COPY state TO 'begun.csv'; SELECT sum(hash(range)) FROM range(1000000000000000)"
    environment = os.environ | {"TMPDIR": str(temporary)}
    with subprocess.Popen([*SYNOD, "state", "shop", "--sql", query], env=environment) as command:
        try:
            wait_for((tmp_path / "begun.csv").exists, "the query")
            assert [path.stat().st_mode & 0o777 for path in temporary.iterdir()] == [0o700]
            command.terminate()
            assert command.wait(PATIENCE_S) == 128 + signal.SIGTERM
        finally:
            command.kill()
    assert list(temporary.iterdir()) == []


def test_the_commands_of_the_guide(cell, replica):
    load({"/items/5": {"stock": 3, "price": "9.90"}, "/items/6": {"stock": 40, "price": "1.50"}})
    shaped(cell, "/items/{}")
    run("backup", "monday.synod", "--cell", replica.hosts)
    for name in ("query", "parquet", "backup"):
        command, _, output = example(page("guide/sql"), name).partition("\n")
        assert run(*shlex.split(command)[2:]).stdout == output


def test_a_signal_while_the_thread_of_a_query_starts_interrupts_the_query(monkeypatch):
    began, interrupted, start = threading.Event(), threading.Event(), threading.Thread.start

    def start_and_exit(thread):
        start(thread)
        assert began.wait(PATIENCE_S)
        raise SystemExit(128 + signal.SIGTERM)

    monkeypatch.setattr(threading.Thread, "start", start_and_exit)
    with pytest.raises(SystemExit):
        _sql._interruptibly(
            SimpleNamespace(interrupt=interrupted.set), lambda: began.set() or interrupted.wait(PATIENCE_S)
        )
    assert interrupted.is_set()
