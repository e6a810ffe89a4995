"""`synod state`: limits, export and import, deletion, and the move between the cell and PostgreSQL."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import itertools
import json
import shlex
import threading

import pytest

import synod
from _docs import example, page
from _peers import JVM, ZooKeeper
from framework.state.admin.commands_world import LINES, exported, interrupt, run, shop
from framework.state.state_databases import server, sql, url
from synod.base import NoNode
from synod.framework.state.admin import StateAdmin, _admin, parse_lines
from synod.framework.state.bulk import Row, _progress
from synod.framework.state.cell import _cell_rows
from synod.framework.state.location import Locator, open_store, options_of
from synod.framework.state.postgres import Database
from synod.tools.cli.state import _export, _import

with_postgres = pytest.mark.requires("postgres")
pytestmark = pytest.mark.slow


def test_it_lists_shows_and_reads_state(run, synod_cell):
    assert run().stdout == "no service has data\n"
    with shop() as client:
        client.post("/items/a", headers={"Idempotency-Key": "one"})
        assert run("shop").stdout == example(page("operations/grow"), "show").partition("\n")[2]
        assert run("shop", "--export").stderr == ""
    assert run("shop", "/items/a").stdout == '{"stock":1}\n'
    assert "no record with the key" in run("shop", "/items/b", code=1).stderr
    assert "The names with data are: shop" in run("shpo", "--delete", "--yes", code=1).stderr
    synod_cell.connect_blocking().create("/staging")
    staging = ("--cell", f"{synod_cell.hosts}/staging")
    run("system:orders", "--import", "-", *staging, stdin=LINES)
    for where, expected in (((), [("shop", 1)]), (staging, [("system:orders", 2)])):
        states = json.loads(run("--json", *where).stdout)["states"]
        assert [(one["name"], one["keys"]["count"]) for one in states] == expected


def test_an_import_checks_conflicts_and_limits_before_it_changes_anything(run):
    run("shop", "--import", "-", stdin=LINES)
    assert "2 unchanged" in run("shop", "--import", "-", stdin=LINES).stdout
    more = '{"key":"/items/c","state":{"stock":1}}\n' + LINES.replace("2", "3")
    assert "add --overwrite" in run("shop", "--import", "-", stdin=more, code=2).stderr
    size = json.loads(run("shop", "--limit-keys", "2", "--json").stdout)["keys"]["bytes"]
    assert "--limit-keys" in run("shop", "--import", "-", "--overwrite", stdin=more, code=1).stderr
    run("shop", "--limit-keys", "3", "--limit-bytes", str(size + 47))
    assert "--limit-bytes" in run("shop", "--import", "-", "--overwrite", stdin=more, code=1).stderr
    assert exported(run) == sorted(LINES.split("\n"))
    run("shop", "--limit-bytes", str(size + 48))
    assert "1 created, 1 replaced" in run("shop", "--import", "-", "--overwrite", stdin=more).stdout
    limits = json.loads(run("shop", "--limit-response-bytes", "1.5G", "--json").stdout)
    assert (limits["keys"]["count_max"], limits["responses"]["bytes_max"]) == (3, 3 << 29)
    with shop() as client:
        assert client.post("/items/d").status_code == 507
        assert client.post("/items/b").json() == {"stock": 4}
        assert "in use by 1 of its instances" in run("shop", "--delete", "--yes", code=2).stderr


def test_an_import_keeps_expiry(run):
    with shop(state_ttl_s=3600) as client:
        client.post("/items/x")
    text = run("shop", "--export").stdout
    past = '{"key":"/items/old","state":{"a":1},"expires_at":"2020-01-01T08:00:00+08:00"}\n'
    assert "1 created, 0 replaced, 0 unchanged, 1 expired" in run("copy", "--import", "-", stdin=text + past).stdout
    [original], [copy] = parse_lines(text.encode(), ""), parse_lines(run("copy", "--export").stdout_bytes, "")
    assert copy.expires_at == pytest.approx(original.expires_at, abs=60)
    assert "do not expire until they change" in run("shop", "--import", "-", stdin=LINES).stderr
    run("shop", "--import", "-", "--ttl", "1d", "--overwrite", stdin=LINES)
    assert run("shop", "--export").stdout.count("expires_at") == 3


def test_deleting_needs_a_confirmation_and_leaves_nothing(run, synod_cell):
    run("shop", "--import", "-", stdin=LINES)
    assert "would delete 2 records" in run("shop", "--delete", code=2).stderr
    run("shop", "--delete", "--yes")
    cell = synod_cell.connect_blocking()
    assert cell.children("/state") == cell.children("/zookeeper/quota/state") == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r", " \n\n"])
def test_files_are_read_as_people_save_them(encoding, ending):
    assert parse_lines(LINES.replace("\n", ending).encode(encoding), "f") == parse_lines(LINES.encode(), "f")


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b'{"key":"/items/b","state":{"a":1}}', "line 3: the key '/items/b' is also in line 2"),
        (b'{"key":"/c","state":{"a":', "line 3: not JSON at column 26"),
        (b'{"key":"/c","state":{"a":NaN}}', "line 3: .* is nan"),
        (b'{"key":"/c","state":{"a":1,"a":2}}', "line 3: the field 'a' occurs twice"),
        (b'{"key":"/c","state":{"a":"%s"}}' % (b"x" * 262_144), "line 3: .* the limit is 262,144"),
        (b'{"key":"/c","state":{}}', "line 3: the state is empty"),
        (b'{"key":"/c","state":"{}"}', "line 3: the state must be an object"),
        (b'{"key":5,"state":{"a":1}}', "line 3: the key must be a string"),
        (b'{"key":"/c","state":{"a":1},"expires":1}', "line 3: unknown field 'expires'"),
        (b'{"key":"/c","state":{"a":1},"expires_at":"2030-01-01"}', "line 3: expires_at must be a time with a zone"),
        (b'{"key":"/caf\xe9","state":{"a":1}}', "not valid utf-8 in line 3"),
        (b"[" * 100_000, "line 3: "),
    ],
    ids=itertools.count(),
)
def test_an_invalid_line_is_named(line, why):
    with pytest.raises(synod.UserError, match=why):
        parse_lines(LINES.encode() + line, "f")


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("shop --database postgresql://ann:hunter2@/db?host=/missing", "must not contain a password"),
        ("shop --database postgresql:///db?host=/missing&password=hunter2", "must not contain a password"),
        ("shop --database env:postgresql://ann:hunter2@/db", "the name of a variable"),
        ("shop --export --delete", "cannot be combined"),
        ("shop --import -", "contains no records"),
        ("shop --move-to cell", "needs --database"),
        ("shop --limit-bytes 1X", "not a positive size"),
        ("/state/shop", "NAME must be"),
        ("--export", "specify the service's NAME"),
    ],
)
def test_a_mistake_in_the_command_is_explained(run, words, why):
    said = run(*words.split(), code=2).stderr
    assert why in said
    assert "hunter2" not in said


@with_postgres
def test_the_procedure_of_the_guide_moves_a_service_and_back(run, url, monkeypatch):
    def follow(name):
        return run(*shlex.split(example(page("operations/postgresql"), name).partition(">")[0])[2:])

    monkeypatch.setenv("DATABASE_URL", url)
    retry = {"Idempotency-Key": "one"}
    with shop(state_ttl_s=3600) as client:
        client.post("/items/a", headers=retry)
        assert "in use" in run("shop", "--move-to", "postgresql", "--database", url, code=2).stderr
    before = follow("copy").stdout
    assert "moved 1 record to PostgreSQL" in follow("move").stdout
    assert run("shop", "--export", "--database", url).stdout == before
    assert "Add --database" in run("shop", "--export", code=2).stderr
    with pytest.raises(synod.UserError, match="has state=True"):
        asyncio.run(start(True))
    with shop(url) as client:
        assert client.post("/items/a", headers=retry).headers["idempotent-replayed"] == "true"
        assert client.post("/items/a").json() == {"stock": 2}
        client.post("/items/b")
        assert json.loads(follow("check").stdout.splitlines()[2].split()[1]) == 2
    run("shop", "--limit-keys", "1")
    assert "--limit-keys" in run("shop", "--move-to", "cell", "--database", url, code=1).stderr
    run("shop", "--limit-keys", "2")
    assert "moved 2 records to the cell" in follow("back").stdout
    assert sql(url, "SELECT name FROM synod_state UNION SELECT name FROM synod_state_names") == []
    with shop() as client:
        assert client.post("/items/a", headers=retry).json() == {"stock": 1}
        assert client.post("/items/a").json() == {"stock": 3}


async def start(state):
    """Open the store as an instance does, and return a key."""
    async with synod.connect() as cell:
        store = await open_store(options_of(state, None), cell, "shop")
        try:
            return await store.read("/items/b")
        finally:
            await store.close()


def test_no_instance_starts_on_half_an_import(run, monkeypatch):
    monkeypatch.setattr(_admin, "PAGE_ROWS", 1)
    interrupt(monkeypatch, 1)
    run("shop", "--import", "-", stdin=LINES, code=3)
    with pytest.raises(synod.UserError, match="--import` was interrupted"):
        asyncio.run(start(True))
    assert "1 created, 0 replaced, 1 unchanged" in run("shop", "--import", "-", stdin=LINES).stdout
    assert asyncio.run(start(True)) == b'{"stock":2}'


@with_postgres
@pytest.mark.parametrize("step", [2, *(pytest.param(step, marks=pytest.mark.thorough) for step in (0, 1, 3, 4))])
def test_an_interrupted_move_is_completed_or_undone(run, url, step):
    run("shop", "--import", "-", stdin=LINES)
    for begun, ended in (("postgresql", "cell"), ("postgresql",) * 2, ("cell", "postgresql"), ("cell",) * 2):
        with pytest.MonkeyPatch.context() as patch:
            interrupt(patch, step if begun == "cell" else min(step, 3))  # the next step ends a move to PostgreSQL
            run("shop", "--move-to", begun, "--database", url, code=3)
        for state in (True, url):
            with pytest.raises(synod.UserError, match="was interrupted"):
                asyncio.run(start(state))
        run("shop", "--move-to", ended, "--database", url)
        assert exported(run, *(() if ended == "cell" else ("--database", url))) == sorted(LINES.split("\n"))
        assert asyncio.run(start(ended == "cell" or url)) == b'{"stock":2}'


@with_postgres
def test_the_service_runs_while_a_move_deletes_the_original(run, url, monkeypatch):
    """An interrupted deletion is reported, and is completed without stopping the service."""
    move = ("shop", "--move-to", "postgresql", "--database", url)
    run("shop", "--import", "-", stdin=LINES)
    found = []

    async def clear(*_, **__):
        found.append(await start(url))
        raise synod.OutcomeUnknown("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(_cell_rows.CellRows, "clear", clear)
        said = run(*move, code=3).stderr
    assert found == [b'{"stock":2}']
    assert "you can start it now. Deleting the original" in said
    assert "repeat this command" in said
    assert "still holds 2 records" in run("shop").stderr
    with shop(url) as client:
        assert client.post("/items/b").json() == {"stock": 3}
        assert json.loads(run(*move, "--json").stdout) == {"store": "postgresql", "moved": None}
        assert client.post("/items/b").json() == {"stock": 4}
    assert run("shop").stderr == run(*move).stderr == ""


@with_postgres
@pytest.mark.parametrize("paused_in", ["is_empty", "check_held"])
async def test_a_late_deletion_of_the_original_spares_a_state_that_has_moved_back(url, synod_cell, paused_in):
    """The command pauses before it keeps other commands away, or loses its znode just before a deletion."""
    async with synod.connect() as cell, synod.connect() as operator:
        with contextlib.closing(Database(url)) as database:
            await StateAdmin(cell, "shop").import_rows(parse_lines(LINES.encode(), ""), overwrite=False)
            late, other = StateAdmin(cell, "shop", database), StateAdmin(operator, "shop", database)
            await late.move("postgresql")
            part = late.in_cell if paused_in == "is_empty" else late.locator
            method = getattr(part, paused_in)

            async def paused(*fence):
                setattr(part, paused_in, method)
                result = await method(*fence)
                if fence:
                    with pytest.raises(synod.UserError, match="in use"):
                        await other.move("cell")
                    await operator.delete(*fence)
                await other.move("cell")
                return result

            setattr(part, paused_in, paused)
            with contextlib.suppress(NoNode):
                await late.delete_original(lambda: None)
    assert await start(True) == b'{"stock":2}'


@with_postgres
def test_long_commands_report_their_progress_only_on_stderr(run, url, monkeypatch):
    assert run("quiet", "--import", "-", stdin=LINES).stderr.count("\n") == 1  # that the state is new
    monkeypatch.setattr(_progress, "REPORT_S", 0)
    lines = [f'{{"key":"/items/{number}","state":{{"a":1}}}}' for number in range(450)]
    imported = run("shop", "--import", "-", "--json", stdin="\n".join(lines))
    assert json.loads(imported.stdout) == {"created": 450, "replaced": 0, "unchanged": 0, "expired": 0}
    export = run("shop", "--export")
    assert sorted(export.stdout.splitlines()) == sorted(lines)
    moved = run("shop", "--move-to", "postgresql", "--database", url, "--json")
    assert json.loads(moved.stdout) == {"store": "postgresql", "moved": 450}
    assert "reading lines: 200\n" in imported.stderr
    assert "checking keys: 200 of 450\n" in imported.stderr
    for step in ("importing records", "exporting records", "copying records", "deleting records from the cell"):
        for count in (200, 450):
            assert f"synod: {step}: {count} of 450\n" in imported.stderr + export.stderr + moved.stderr


async def test_an_import_lets_its_session_send_heartbeats(synod_cell):
    """The event loop gets a turn after every page, in each pass over the keys or states of the input."""
    loop, since_turn, longest = asyncio.get_running_loop(), set(), 0

    class Watched(Row):
        def __getattribute__(self, name):
            nonlocal longest
            if name in ("key", "value"):
                if not since_turn:
                    loop.call_soon(since_turn.clear)
                since_turn.add(id(self))
                longest = max(longest, len(since_turn))
            return super().__getattribute__(name)

    async with synod.connect() as cell:
        for value in (b'{"a":10}', b'{"a":2}'):
            rows = [Watched(f"/items/{number}", value) for number in range(3 * _admin.PAGE_ROWS)]
            await _import.import_rows(rows, StateAdmin(cell, "shop"), [], None, overwrite=True)
    assert 0 < longest <= 2 * _admin.PAGE_ROWS


async def test_an_export_keeps_its_session_while_its_reader_is_slow(synod_cell, monkeypatch):
    loop, served = asyncio.get_running_loop(), []

    def write(_):
        turn = threading.Event()
        loop.call_soon_threadsafe(turn.set)
        served.append(turn.wait(10))

    monkeypatch.setattr(_export, "_write", write)
    monkeypatch.setattr(_export, "_WRITE_BYTES", 1)
    async with synod.connect() as cell:
        await (admin := StateAdmin(cell, "shop")).import_rows([Row("/items/a", b'{"a":1}')], overwrite=False)
        await _export._export_pages(admin, "")
    assert served == [True, True]


@with_postgres
async def test_an_instance_that_was_cut_off_during_a_move_does_not_use_the_old_store(url, synod_cell):
    async with synod.connect() as cell:
        store = await open_store(options_of(True, None), cell, "shop")
        synod_cell.cut(cell, seconds=300)
        synod_cell.expire(cell)
        async with synod.connect() as operator:
            with contextlib.closing(Database(url)) as database:
                await StateAdmin(operator, "shop", database).move("postgresql")
        synod_cell.cut(cell)
        await cell.wait_connected()
        for use in (lambda: store.read("k"), lambda: store.load("k", None, None)):
            with pytest.raises(synod.UserError, match="is in PostgreSQL"):
                await use()
        await store.close()


@with_postgres
async def test_a_command_that_has_lost_its_session_changes_no_more_rows(url, synod_cell, monkeypatch):
    """Its operator may have suspended it, finished the work with another command, and started the service."""
    record = Locator.record

    async def suspended(locator, location):
        await record(locator, location)
        await locator.cell.delete(locator.command_path)

    monkeypatch.setattr(Locator, "record", suspended)
    async with synod.connect() as cell:
        with contextlib.closing(Database(url)) as database:
            for admin in (StateAdmin(cell, "a", database), StateAdmin(cell, "b")):
                with pytest.raises(synod.NotApplied, match="lost its session"):
                    await admin.import_rows(parse_lines(LINES.encode(), ""), overwrite=False)
                assert await (await admin.rows(await admin.locate())).get("/items/b") is None


@with_postgres
def test_a_database_can_be_filled_forgotten_and_emptied(run, url):
    run("shop", "--import", "-", "--database", url, stdin=LINES)
    assert run("shop", "/items/b", "--database", url).stdout == '{"stock":2}\n'
    run("shop", "--forget-database", "--yes")
    run("shop", "--import", "-", stdin='{"key":"/items/c","state":{"a":1}}')
    assert "already has 2 records" in run("shop", "--move-to", "postgresql", "--database", url, code=2).stderr
    run("shop", "--delete", "--yes")
    assert asyncio.run(start(url)) == b'{"stock":2}'
    run("shop", "--delete", "--yes", "--database", url)
    assert sql(url, "SELECT name FROM synod_state UNION SELECT name FROM synod_state_names") == []


@pytest.mark.thorough
@pytest.mark.requires("postgres", "zookeeper")
def test_the_commands_work_on_zookeeper(run, url, tmp_path, monkeypatch):
    with ZooKeeper(tmp_path, 1, tick_ms=1_000, jvm=(*JVM, "-Dzookeeper.extendedTypesEnabled=true")) as zookeeper:
        monkeypatch.setenv("SYNOD_CELL", zookeeper.hosts)
        run("shop", "--import", "-", "--ttl", "1h", stdin=LINES)
        keys = json.loads(run("shop", "--limit-keys", "5", "--json").stdout)["keys"]
        assert (keys["count"], keys["count_max"]) == (2, 5)
        for store in ("postgresql", "cell"):
            assert "moved 2 records" in run("shop", "--move-to", store, "--database", url).stdout
        assert asyncio.run(start(True)) == b'{"stock":2}'
        run("shop", "--delete", "--yes")
        assert run().stdout == "no service has data\n"
