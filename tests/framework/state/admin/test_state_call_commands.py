"""`synod state` and `synod restore` neither strand a stored call nor apply it twice, in any store."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from framework.state.admin.backups_world import KEY, ROOT, back_up, cell, hosts
from framework.state.admin.call_commands import ON_ZOOKEEPER, Shop, shop, with_postgres
from framework.state.admin.commands_world import interrupt
from framework.state.admin.exported_calls import EXPORT, ITEM, call, zookeeper
from framework.state.state_commands import run
from framework.state.state_databases import server, sql, url
from synod.client import BlockingCell
from synod.formats.state import Layout, StoredCall
from synod.framework.state.admin import StateAdmin, _admin, all_calls, drop_call, parse_lines, retry_call

pytestmark = pytest.mark.slow

FIRST, SECOND = (f"{number:032x}" for number in (1, 2))
MARKER = f"{ROOT}/clients/has-calls"
LONG_AGO = "2020-01-01T00:00:00.000Z"


def test_a_repeated_import_applies_no_call_twice(shop):
    assert "tasks: 2 created" in shop.load(EXPORT).stdout
    assert shop("--export").stdout == EXPORT
    shop("--retry", FIRST)
    assert "tasks: 0 created, 2 unchanged" in shop.load(EXPORT, "--overwrite").stdout
    assert shop.deliver() == 2
    for words in ((), ("--overwrite",)):
        assert "applied twice" in shop.load(EXPORT, *words, code=2).stderr
    assert "2 skipped" in shop.load(EXPORT, "--missing-calls", "skip").stdout
    shop.load(call(3), "--missing-calls", "add")
    assert "keeps 1 pending task" in shop.load(ITEM.replace("1", "5"), "--overwrite").stderr
    assert shop.deliver() == 3


def test_an_import_does_not_bring_back_a_call_that_left_no_key(shop):
    shop.load(call(1))
    shop("--drop", FIRST)
    assert "applied twice" in shop.load(call(1), code=2).stderr


def test_an_interrupted_import_adds_the_remaining_calls(shop, monkeypatch):
    monkeypatch.setattr(_admin, "PAGE_ROWS", 1)
    interrupt(monkeypatch, 2)
    shop.load(EXPORT, code=3)
    assert "was interrupted" in shop("--drop", FIRST, code=2).stderr
    assert "tasks: 1 created, 1 unchanged" in shop.load(EXPORT).stdout


def test_calls_are_deleted_with_the_state_and_follow_renamed_keys(shop):
    shop.load(EXPORT + call(3))
    assert "1 record and 3 pending tasks" in shop("--delete", code=2).stderr
    shop("--delete", "--yes")
    with BlockingCell(os.environ["SYNOD_CELL"]) as client:
        assert client.children("/state") == []
    shop.load(EXPORT.replace("/items/", "/products/"))
    assert shop.deliver("/products") == 2


@pytest.mark.parametrize(("option", "applied"), [("--retry", 1), ("--drop", 0)])
def test_a_command_during_a_delivery_keeps_that_attempt_from_saving(shop, option, applied):
    shop.load(call(1))
    running, changed = threading.Event(), threading.Event()
    with ThreadPoolExecutor() as pool:
        delivery = pool.submit(shop.deliver, meanwhile=lambda: (running.set(), changed.wait(60)))
        assert running.wait(60)
        assert shop("--export").stderr == ""
        shop("--calls", option, FIRST)
        changed.set()
    assert delivery.result() == applied
    assert "may have been applied" in shop(option, FIRST, code=1).stderr
    assert shop.pending() == []


async def test_commands_follow_a_call_that_is_postponed_or_applied_meanwhile(synod_cell):
    def before_next(method, change):
        async def raced(*given):
            delattr(table, method)
            [stored] = await table.read(await table.names(limit=1))
            await table.replace(stored.name, change(stored))
            return await getattr(table, method)(*given)

        setattr(table, method, raced)

    async with synod.connect() as client:
        admin = StateAdmin(client, "shop")
        await admin.import_rows([], parse_lines((call(1) + call(2)).encode(), "", has_paths=True), overwrite=False)
        async with admin.changing_calls() as table:
            before_next("read", lambda stored: stored.postponed("failed", stored.due_ms))
            assert [stored.id async for stored in all_calls(table)] == [SECOND, FIRST]
            before_next("replace", lambda stored: stored.postponed("failed", stored.due_ms))
            await drop_call(table, SECOND)
            before_next("replace", lambda _: None)
            with pytest.raises(synod.NoNode):
                await retry_call(table, FIRST)
            assert await table.names() == []
            with pytest.raises(synod.UserError, match="in use"):
                await admin.delete()
        async with admin.locator.exclusive():
            with pytest.raises(synod.UserError, match="another command"):
                await admin.changing_calls().__aenter__()


def test_the_list_is_bounded_and_prints_no_control_characters(shop):
    error = "\x1b[2Jsold\nout"
    late = [call(number, due_at=LONG_AGO, arguments={"card": "4242-4242"}) for number in range(3, 253)]
    shop.load("".join([call(1), call(2, to="a\r/" + "x" * 9000, failures=3, error=error), *late]))
    text, document = shop("--calls").stdout, shop("--calls", "--json").stdout
    lines = text.split("\n")
    assert lines[0] == "shop: 252 pending, 250 overdue, 1 failing"
    assert [line.split()[1] for line in lines[2:24]] == ["failing", *["overdue"] * 20, "pending"]
    assert "230 more" in lines[24]
    assert all(line.isprintable() and len(line) < 250 for line in lines)
    assert json.loads(document)["calls"][0]["error"] == error
    assert "4242-4242" not in text + document


def test_a_damaged_call_is_named_and_can_be_dropped(synod_cell):
    shop = Shop()
    shop.load(call(1))
    synod_cell.connect_blocking().create(Layout("shop").call_path(StoredCall.name_of(5, SECOND)), b"\xff")
    assert "not written by synod" in shop("--calls").stdout
    assert f"--drop {SECOND}" in shop("--export", code=2).stderr
    assert "32 hex digits" in shop("--drop", "", code=2).stderr
    shop("--drop", SECOND)
    assert shop("--export").stdout == call(1)


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"call": FIRST, "due_at": LONG_AGO}, "also in line 1"),
        ({"call": "../keys"}, "32 lowercase hex digits"),
        ({"due_at": None}, "due_at must be a time"),
        ({"due_at": "9999-01-01T00:00:00Z"}, "1970 to 2285"),
        ({"to": ""}, "a task needs"),
        ({"arguments": {"a": float("nan")}}, "contains NaN"),
        ({"arguments": {"a": "x" * 66_000}}, "the limit is"),
        ({"delay": 5}, "unknown field"),
    ],
)
def test_an_invalid_call_is_reported_with_its_line(fields, why):
    with pytest.raises(synod.UserError, match=f"line 2: .*{why}"):
        parse_lines((call(1) + call(2, **fields)).encode(), "file", has_paths=True)


@with_postgres
@pytest.mark.parametrize("shop", ["cell", ON_ZOOKEEPER], indirect=True)
def test_calls_move_in_both_directions_within_their_limits(shop, url):
    in_database = Shop(url)
    shop.load(EXPORT)
    assert "tasks" in shop("--limit-calls", "2").stdout
    assert "--limit-calls" in shop.load(call(3), "--missing-calls", "add", code=1).stderr
    with pytest.MonkeyPatch.context() as patch:
        interrupt(patch, 3)
        in_database("--move-to", "postgresql", code=3)
    assert "moved 1 record and 2 pending tasks" in in_database("--move-to", "postgresql").stdout
    assert in_database("--export").stdout == EXPORT
    in_database("--drop", FIRST)
    shop("--limit-call-bytes", "10")
    assert "--limit-call-bytes" in in_database("--move-to", "cell", code=1).stderr
    shop("--limit-call-bytes", "1M")
    in_database("--move-to", "cell")
    assert sql(url, "SELECT * FROM synod_state_calls") == []
    assert shop.deliver() == 1


@with_postgres
def test_a_move_does_not_delete_the_calls_that_a_database_already_has(synod_cell, url):
    Shop(url).load(call(1))
    Shop()("--forget-database", "--yes")
    Shop().load(ITEM)
    assert "already has 1 task" in Shop(url)("--move-to", "postgresql", code=2).stderr


def test_a_restore_replaces_calls_together_with_the_keys(back_up, cell):
    shop = Shop()
    shop.load(ITEM)
    without_calls = back_up()
    shop.load(EXPORT, "--missing-calls", "add")
    shop("--limit-calls", "7")
    restore = back_up()
    shop("--retry", FIRST)
    restore(KEY)
    assert "sent or applied since" in without_calls(KEY, code=2).stderr
    assert shop.deliver() == 2
    assert "sent or applied since" in restore(KEY, code=2).stderr
    assert "must match the records" in restore(f"{ROOT}/calls", code=2).stderr
    restore()
    assert shop("--export").stdout == EXPORT
    without_calls()
    assert shop("--export").stdout == ITEM
    shop("--delete", "--yes")
    restore()
    assert cell.exists(MARKER)
    assert json.loads(shop("--json").stdout)["calls"]["count_max"] == 7
    assert shop.deliver() == 2


def test_a_restore_from_before_the_service_leaves_nothing_of_its_calls(back_up, cell):
    cell.create("/other")
    restore = back_up()
    Shop().load(EXPORT)
    restore("/")
    assert not cell.exists(ROOT)
