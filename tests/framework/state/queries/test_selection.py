"""The queries of tables: their errors, IDs, sizes, indexes and warnings, and the copy that only a first query loads."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import dataclasses
import itertools
import random
import re
from datetime import time, timedelta
from typing import Any

import pydantic
import pytest

import synod
from framework.state.queries.table_world import start, state
from framework.state.state_databases import server, sql, url
from synod.framework.state import BadQuery
from synod.framework.state.changes import _copy_feed, _feed_marks, _feed_rounds
from synod.framework.state.postgres_views import _view_postgres
from synod.framework.state.queries import (
    Selection,
    TableSpec,
    _locked_tables,
    _selection_sql,
    _view_tables,
    count,
    escape_id,
    select,
)


class Address(pydantic.BaseModel):
    city: str


class User(pydantic.BaseModel):
    org: str = ""
    id: int = 0
    name: str = ""
    age: int = 0
    score: float = 0
    tags: list[str] = pydantic.Field(default_factory=list)
    home: Address | None = None
    site: pydantic.HttpUrl | None = None
    opens: time | None = None
    takes: timedelta | None = None
    anything: Any = None


def users(*index):
    return TableSpec("/orgs/{}/users/{}", ("org", "id"), User, index)


@pytest.mark.parametrize(
    ("filters", "message"),
    [
        ({"nmae": "a"}, "the fields of User are org, id, name"),
        ({"name__like": "a"}, "name, name__ne, name__in"),
        ({"age__contains": 1}, "age__gte. For another"),
        ({"tags": ["a"]}, "tags__contains, tags__isnull"),
        ({"home": {"city": "a"}}, "a field of its own"),
        ({"site__lt": "https://a.example"}, "site__icontains"),
    ],
)
def test_a_mistake_of_the_program_is_no_bad_query(filters, message):
    with pytest.raises(synod.UserError, match=message) as caught:
        Selection(users(), filters)
    assert not isinstance(caught.value, BadQuery)


@pytest.mark.parametrize(
    "filters",
    [
        *({"age": value} for value in ("x", None, 1.5, [1], object())),
        *({"name__in": value} for value in ("ab", b"ab", {"a": 1}, 5, None, [None], ["\ud800"])),
        *({"name__icontains": value} for value in (None, 5, "a" * 1001, "\ud800")),
        *({"anything": value} for value in ([1], {}, float("nan"), "\ud800")),
        *({name: "?"} for name in ("site", "opens", "takes", "home__isnull")),
        {"age__lt": None},
    ],
)
def test_a_bad_value_is_a_bad_query(filters):
    with pytest.raises(BadQuery):
        Selection(users(), filters)


@pytest.mark.parametrize("order_by", ["nmae", "--age", "tags", "home", "site", "anything", 5, ["age", 5], {"age"}])
def test_a_bad_order_is_a_bad_query(order_by):
    with pytest.raises(BadQuery, match="order"):
        Selection(users(), {}, order_by)


def test_a_cursor_fits_only_its_order():
    spec, key = users(), "/orgs/a/users/1"
    cursor = Selection(spec, {}, "age").cursor(key, spec.forms(key, {}))
    assert Selection(spec, {"name": "a"}, ["age"], cursor).after
    for order_by, after in [("-age", cursor), ("", cursor), (["age", "name"], cursor), ("age", "x"), ("age", 5)]:
        with pytest.raises(BadQuery, match="first page"):
            Selection(spec, {}, order_by, after)


def test_a_value_from_a_url_gets_the_stored_spelling():
    spec, key = users(), "/orgs/a/users/1"
    form_of = spec.forms(key, {"site": "https://a.example/", "opens": "09:00:00", "takes": 90.0})
    filters = {"id__in": iter(["1", "2"]), "site": "https://A.example", "opens": "09:00", "takes": "90"}
    assert Selection(spec, filters | {"home__isnull": "true", "tags__isnull": "0"}).matches(key, form_of)


def test_a_nested_field_cannot_be_indexed_or_an_id():
    with pytest.raises(synod.UserError, match=r"cannot index User\.home"):
        users("home")
    with pytest.raises(synod.UserError, match="cannot be an ID"):
        TableSpec("/users/{}", ("tags",), User, ())


def test_a_unique_value_is_never_mistaken_for_none():
    spec = users()
    assert spec.value("age", None) is None
    assert repr(spec.value("score", -0.0)) == repr(spec.value("score", 0))
    for name, form in [("age", "x"), ("anything", [1]), ("tags", ["a"]), ("score", float("inf"))]:
        with pytest.raises(BadQuery, match="cannot be compared"):
            spec.value(name, form)


def test_every_id_comes_back_from_its_key():
    spec = users()
    for parts in itertools.product(["%", "25", "2F", "/", "2"], repeat=5):
        assert spec.id_texts(f"/orgs/{escape_id(text := ''.join(parts))}/users/1") == {"org": text, "id": "1"}


async def test_a_path_and_a_table_of_one_record(start, state):
    files, single = TableSpec("/f/{}/{path}", ("id", "name"), User, ["name"]), TableSpec("/settings", (), User, ())
    tables = await start(state, files, single)
    paths = {"/f/1": "", "/f/1/a%2Fb": "a%2Fb", "/f/1/a/b\n": "a/b\n", "/f/x/z": "z"}
    for key in [*paths, "/settings", "/settings/a"]:
        await tables.put(key, {"age": 1})
    for key, path in paths.items():
        assert files.id_texts(key)["name"] == path
        assert await tables.keys(files, name=path) == [key]
    assert await tables.keys(files, id__isnull=True) == ["/f/x/z"]
    assert await tables.keys(files, "-") == ["/f/1/a/b\n", "/f/1/a%2Fb", "/f/1", "/f/x/z"]
    assert await tables.keys(single, age=1) == ["/settings"]
    with pytest.raises(synod.UserError, match="Declare all tables at module level"):
        await tables.keys(users())


async def test_the_largest_arguments(start, state):
    tables = await start(state, spec := users("score"))
    scores = [random.Random(number).random() * 10.0 ** (number - 20) for number in range(40)]
    for number, score in enumerate(scores):
        await tables.put(f"/orgs/a/users/{number}", {"score": score, "name": "x" + "ǅK" * 500 * (number == 7)})
    assert len(await tables.keys(spec, score__in=[*scores, *range(-40_000, 0)])) == 40
    assert await tables.keys(spec, name__icontains="ǆk" * 500) == ["/orgs/a/users/7"]
    without = [f"/orgs/a/users/{number}" for number in range(1, 10_000)]
    assert await count(tables.engine, Selection(spec, {"id__in": range(10_000)}), without) == 1


@pytest.mark.requires("postgres")
async def test_no_record_is_too_long_for_an_index(start, url):
    model = dataclasses.make_dataclass("Long", [(name, str) for name in "abcdefg"])
    tables = await start(url, spec := TableSpec("/l/{}/{}/{}", ("e", "f", "g"), model, [tuple("abcd")]))
    draw = random.Random(0).randrange
    texts = ["".join(chr(draw(0x10000, 0x110000)) for _ in range(101)) for _ in range(7)]
    await tables.put(key := "/l/" + "/".join(text[:80] for text in texts[4:]), dict(zip("abcd", texts, strict=False)))
    assert await tables.keys(spec, a=texts[0]) == [key]


async def fill(tables, state, spec, size):
    """Add many records to what the engine reads, much faster than writes would."""
    if state is True:
        await tables.keys(spec)
        for number in range(size):
            encoded = b'{"age":%d,"score":%d}' % (number % 3, number)
            tables.engine._tables.put(spec, [(f"/orgs/{number % 2}/users/{number}", encoded)])
        return
    await tables.put("/other", {"age": 1})
    sql(
        state,
        "INSERT INTO synod_state SELECT (jsonb_populate_record(one, jsonb_build_object('id', n::text, 'key', '/orgs/' || mod(n, 2) || "
        "'/users/' || n, 'value', json_build_object('age', mod(n, 3), 'score', n)))).* "
        "FROM synod_state AS one, generate_series(0, %s - 1) AS n WHERE key = '/other'",
        size,
    )


async def rows_read(tables, state, selection, monkeypatch):
    """Return about how many rows the engine reads for a page."""
    if state is True:
        steps, copy = itertools.count(), tables.engine._tables
        monkeypatch.setattr(copy, "select_quickly", copy.select)
        copy._db.set_progress_handler(lambda: next(steps) < 0, 10)
        assert len(await select(tables.engine, selection, 10)) == 10
        return next(steps)
    database, plans = tables.store.store.rows.database, []
    read = database.read

    async def explain(statement, *values):
        plans.append(await read(f"EXPLAIN (ANALYZE, BUFFERS) {statement}", *values))
        return await read(statement, *values)

    with monkeypatch.context() as patch:
        patch.setattr(database, "read", explain)
        assert len(await select(tables.engine, selection, 10)) == 10
    counts = [re.findall(r"(?:actual time=\S+ rows=|Filter: )(\d+)", line) for [line] in plans[0]]
    return max(map(int, itertools.chain(*counts)))


@pytest.mark.slow
async def test_an_index_serves_each_page_of_an_ordered_query(start, state, monkeypatch):
    options = "&enable_sort=off&jit=off"  # the planner would sort so small a table
    tables = await start(state is True or state + options, spec := users("score", "age", ("age", "score")))
    await fill(tables, state, spec, 3000)
    key = "/orgs/1/users/1501"
    for filters, order_by in [
        *(({}, order_by) for order_by in ("", "-", "score", "-score", "-age", ["age", "score"])),
        *(({"org": "1"}, order_by) for order_by in ("", "id", "-id")),
        *(({"age": 1}, order_by) for order_by in ("", "-score")),
        ({"score__lt": 2900, "score__gte": 1000}, "score"),
        ({"score__lt": 2900}, "-score"),
    ]:
        for after in (None, Selection(spec, {}, order_by).cursor(key, spec.forms(key, {"age": 1, "score": 1501}))):
            selection = Selection(spec, filters, order_by, after)
            assert await rows_read(tables, state, selection, monkeypatch) < 100, (filters, order_by, after)
    assert len(await tables.keys(spec)) == 3000


@pytest.mark.slow
@pytest.mark.parametrize("size", [999, 1000])
async def test_a_slow_query_of_a_large_table_names_its_index_once(start, state, size, monkeypatch, caplog):
    tables = await start(state, spec := users("age"))
    await fill(tables, state, spec, size)
    monkeypatch.setattr(_view_tables.Tables, "select_quickly", lambda *_: None)
    for slow_s, name in [(1000, "score"), (-1, "name"), (-1, "name")]:
        monkeypatch.setattr(_locked_tables, "_SLOW_S", slow_s)
        monkeypatch.setattr(_view_postgres, "_SLOW_S", slow_s)
        await tables.keys(spec, **{name: "1"})
        await tables.keys(spec, f"-{name}", age=1)
        await tables.keys(spec, "id", org="1", name__icontains="a")
        await tables.keys(spec, age=1, org="1")
    named = re.findall(r"is slow, and no index fits it. Add (.*) to index=", caplog.text)
    assert named == (["'name'", "('age', 'name')"] if size == 1000 else [])


async def test_a_table_without_an_index_is_copied_from_its_first_query_on(start):
    orgs, notes = TableSpec("/orgs/{}", ("org",), User, ["age"]), TableSpec("/notes/{}", ("id",), User, ())
    tables = await start(True, orgs, lazy := users(), notes)
    for key in ("/orgs/a", "/orgs/a/users/1", "/notes/1"):
        await tables.put(key, {"age": 1})
    assert await tables.keys(orgs) == ["/orgs/a"]
    assert tables.engine._tables.keys == 1
    assert await tables.keys(lazy) == ["/orgs/a/users/1"]  # the feed has reported this key before
    assert await tables.keys(notes) == ["/notes/1"]
    await tables.put("/notes/1", {})
    await tables.put("/notes/2", {"age": 1})
    assert await tables.keys(notes) == ["/notes/2"]


async def test_other_queries_pass_while_a_table_is_copied_through_an_outage(start, monkeypatch):
    orgs, notes = TableSpec("/orgs/{}", ("org",), User, ["age"]), TableSpec("/notes/{}", ("id",), User, ())
    tables = await start(True, orgs, notes)
    for key in (keys := [f"/notes/{number}" for number in range(30)]):
        await tables.put(key, {"age": 1})
    read, reads = _feed_marks.Marks.read, itertools.count()

    async def fail_once(marks, some):
        if next(reads) == 10:
            raise synod.Unavailable("a test")
        return await read(marks, some)

    monkeypatch.setattr(_feed_marks.Marks, "read", fail_once)
    monkeypatch.setattr(_copy_feed, "PAGE_ROWS", 1)
    monkeypatch.setattr(_feed_marks, "PAGE_ROWS", 1)
    monkeypatch.setattr(_feed_rounds, "RETRY_S", 0.01)
    first = asyncio.create_task(tables.keys(notes))
    await asyncio.sleep(0)
    assert await tables.keys(orgs) == []
    assert not first.done()
    assert await first == keys
