"""`Service.view` with state in the cell or ZooKeeper: a list has every acknowledged write, and never costs a write."""

import asyncio
import enum
import re
import subprocess
import sys
import textwrap
import uuid
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Literal, TypedDict
from zoneinfo import ZoneInfo

import pydantic
import pytest

import synod
from _peers import JVM, ZooKeeper
from client.client_systems import PATIENCE_S, shared, unique_root, wait_until
from framework.state.state_world import serving
from synod.framework.service._internal import READY_PATH
from synod.framework.service.instance import _first_load
from synod.framework.service.keys import _view
from synod.framework.state.cell import _quotas
from synod.framework.state.queries import Query, ViewSpec, _view_sqlite, _view_tables
from synod.framework.state.queries._cursors import cursor_of
from synod.service import BadQuery

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclass
class Item:
    stock: int = 0
    title: str = ""
    tags: list[str] = field(default_factory=list)


@pytest.fixture(autouse=True)
def only_queries_update_the_copy(monkeypatch):
    """The periodic update would hide a missing barrier."""
    monkeypatch.setattr(_view_sqlite, "_REST_S", 3600)


@pytest.fixture(
    params=["cell", "chroot", pytest.param("zookeeper", marks=[pytest.mark.requires("zookeeper"), pytest.mark.slow])]
)
def cell(request, synod_cell, tmp_path):
    if request.param == "zookeeper":
        with shared("zookeeper", tmp_path) as hosts:
            yield hosts + unique_root()
    else:
        yield synod_cell.hosts + "/team" * (request.param == "chroot")


class Shop:
    def __init__(self, model=Item, index=("stock", "title", "tags"), **options):
        self.app = app = synod.Service("shop", state=True, session_timeout_ms=20_000, **{"atomic": False} | options)
        self.view = app.view("/items/{sku}", model, index=index)

        @app.writes(key="/items/{sku}")
        async def put(sku: str, state: dict):
            synod.state().clear()
            synod.state().update(state)

        @app.writes(key="/items/{sku}")
        async def add(sku: str, count: int, source: str = ""):
            listed = await self.stocks()
            synod.state(Item).stock += count
            if source:
                await take(source, count)
            return listed

        @app.writes(key="/items/{sku}")
        async def take(sku: str, count: int):
            synod.state(Item).stock -= count

        @app.writes(key="/items/{sku}/notes/{number}")
        async def note(sku: str, number: int):
            synod.state()["stock"] = number

        @app.writes(key="/items/{sku}")
        async def store(sku: str):
            synod.set_state(self.value)

        self.put, self.add, self.note, self.store, self.value = put, add, note, store, None

    async def keys(self, **query):
        return [key.removeprefix("/items/") for key, _ in (await self.view.find(**query)).items]

    async def stocks(self):
        return {key.removeprefix("/items/"): item.stock for key, item in (await self.view.find()).items}


async def test_another_instance_lists_each_acknowledged_write(cell):
    writer, reader = Shop(cell=cell, atomic=True), Shop(cell=cell, atomic=True)
    async with writer.app:
        await writer.put("old", {"stock": 9})
        await writer.note("old", 1)  # has the view's prefix, but another template
        async with reader.app:
            assert await reader.stocks() == {"old": 9}
            await writer.put("茶 100%", {"stock": 1, "title": "x" * 60_000})
            assert await reader.keys(title="x" * 60_000) == ["茶 100%"]
            assert await reader.keys(title="x" * 59_999) == []
            await writer.add("new", 4, source="old")
            assert await reader.stocks() == {"old": 5, "new": 4, "茶 100%": 1}
            await writer.put("old", {"tags": ["a", "b"]})
            await writer.put("old", {"tags": ["b"]})
            assert [await reader.keys(tags__contains=tag) for tag in "ab"] == [[], ["old"]]
            await writer.put("old", {})
            assert (await reader.view.count(), await reader.view.count(tags__contains="b")) == (2, 0)


async def test_a_pipelined_write_lists_the_state_that_it_started_from():
    shop = Shop(pipelined=True)
    async with shop.app:
        seen = await asyncio.gather(*(shop.add("a", 1) for _ in range(8)))
        assert sorted(stocks.get("a", 0) for stocks in seen) == list(range(8))


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
async def test_an_expired_key_leaves_the_list_before_zookeeper_deletes_it(tmp_path):
    jvm = (*JVM, "-Dzookeeper.extendedTypesEnabled=true", "-Dznode.container.checkIntervalMs=3600000")
    with ZooKeeper(tmp_path, 1, tick_ms=1_000, jvm=jvm) as zookeeper:
        await check_expiry(zookeeper.hosts)


@pytest.mark.slow
async def test_a_key_leaves_the_list_when_it_expires(synod_cell):
    await check_expiry(synod_cell.hosts)


async def check_expiry(cell):
    shop = Shop(cell=cell, state_ttl_s=3)
    async with shop.app, asyncio.timeout(PATIENCE_S):
        await shop.put("a", {"stock": 1})
        while True:
            listed, state = await shop.keys(), await shop.app.state_of("/items/a")
            if not state:
                break
            assert listed == ["a"]
            await asyncio.sleep(0.1)  # polls
        assert await shop.view.count() == 0


async def test_pages_continue_in_a_client_and_in_a_thread(monkeypatch):
    monkeypatch.setattr(_view_tables, "_QUICK_STEPS", 2)  # so every query runs in the engine's thread
    shop, script = Shop(), Shop()
    async with shop.app, script.app.connect():
        for number, sku in enumerate("abcde"):
            await shop.put(sku, {"stock": number // 2})
        first = await shop.view.find(order_by="-stock", limit="2", after="")
        second = await script.view.find(order_by="-stock", limit=2, after=first.next)
        last = await asyncio.to_thread(asyncio.run, shop.view.find(order_by="-stock", limit=1, after=second.next))
        assert [key[-1] for page in (first, second, last) for key, _ in page.items] == list("edcba")
        assert last.next is None


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(TypedDict):
    width: int


class Typed(pydantic.BaseModel):
    balance: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("amount", "balance"))
    color: Color = Color.RED
    level: Literal[1, 2, None] = None  # noqa: PYI061 -- users write this
    price: Decimal | None = None
    ratio: int | float = 0
    is_sold: bool = False
    owner: uuid.UUID | None = None
    due: pydantic.AwareDatetime | None = None
    sizes: frozenset[int] = frozenset()


@dataclass
class Box:
    size: Size
    due: datetime
    color: Color | None = None


async def test_typed_fields_match_their_values_and_the_text_of_a_url(caplog):
    shop, owner = Shop(Typed, list(Typed.model_fields)), uuid.uuid4()
    due = datetime(2030, 1, 1, 13, tzinfo=ZoneInfo("Europe/Berlin"))
    values = {"color": Color.BLUE, "level": 2, "price": Decimal("1.50"), "ratio": 0.5, "is_sold": True, "owner": owner}
    texts = {"color": "blue", "level": "2", "price": "1.5", "ratio": "5e-1", "is_sold": "True"}
    texts |= {"owner": owner.hex.upper(), "due": "2030-01-01T12:00Z", "balance": "5", "sizes__contains": "7"}
    shop.value = Typed(amount=5, due=due, sizes={7}, **values)
    async with shop.app:
        await shop.store("a")
        await shop.put("b", {"balance": 6})
        for name, value in [*values.items(), *texts.items(), ("due", due)]:
            assert await shop.keys(**{name: value}) == ["a"], name
        for name, value in {"balance": 6, "color": Color.RED, "price": None, "is_sold": "0"}.items():
            assert await shop.keys(**{name: value}) == ["b"], name
        assert await shop.keys(price__lt=2) == ["a"]
        assert [item for _, item in (await shop.view.find()).items] == [shop.value, Typed(amount=6)]
    assert "stored value" not in caplog.text


class Event(pydantic.BaseModel):
    due: datetime


@pytest.mark.parametrize("model", [Box, Event])
async def test_a_list_returns_what_was_saved(model):
    shop, due = Shop(model, ["due"]), datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    shop.value = Box({"width": 1}, due) if model is Box else Event(due=due)
    async with shop.app:
        await shop.store("a")
        [(_, item)] = (await shop.view.find(due=due)).items
        assert (item, item.due.tzinfo) == (shop.value, due.tzinfo)


async def test_a_second_release_adds_a_field_and_an_index():
    @dataclass
    class Newer(Item):
        status: str = "open"

    old, new = Shop(), Shop(Newer, [("status", "stock")])
    async with old.app:
        await old.put("a", {"stock": 2})
        async with new.app:
            await new.put("b", {"stock": 1, "status": "closed"})
            await old.put("c", {"stock": 1})
            assert await new.keys(status="open", order_by="stock") == ["c", "a"]
            assert await old.keys(order_by="stock") == ["b", "c", "a"]


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ({"color": 1}, "'color' is not in index="),
        ({"order_by": "stock; DROP TABLE v0"}, "is not in index="),
        ({"order_by": ["stock"]}, "order_by must be"),
        ({"order_by": "tags"}, "is a list"),
        ({"stock__in": 1}, "unknown filter"),
        ({"tags": "a"}, "unknown filter"),
        *(({"stock": value}, "does not fit") for value in ("1 OR 1", 1.5, True, float("nan"), object())),
        *(({"title": value}, "does not fit") for value in ("\ud800", ["a"])),
        ({"stock__lt": None}, "To omit a filter"),
        *(({name: None}, "To omit a filter") for name in ("stock", "title__eq", "tags__contains")),
        *(({"limit": value}, "limit must be") for value in (0, 1001, "many", True, None)),
        *(({"after": value}, "after must be") for value in ("nonsense", "é", 5, cursor_of("", ["\0"]))),
        *(
            ({"order_by": "stock", "after": cursor_of(order, [value, ".a"])}, reason)
            for order, value, reason in [
                ("-stock", 1, "another order_by"),
                ("stock", 1.0, "changed the type"),
                ("stock", 2**63, "after must be"),
            ]
        ),
    ],
)
def test_a_bad_query_is_refused(query, message):
    spec = ViewSpec("/items/{}", Item, ["stock", "title", "tags"])
    filters = dict(query)
    page = [filters.pop(name, default) for name, default in (("order_by", ""), ("limit", 50), ("after", None))]
    with pytest.raises(BadQuery, match=message):
        Query(spec, _view_tables.Tables([spec]).dialects[spec], filters).page(*page)


@dataclass
class Choices:
    color: Color | None
    level: Literal[1, 2, None]  # noqa: PYI061 -- users write this
    colors: list[Color]
    free: Color | str
    rights: enum.IntFlag("Rights", "READ WRITE")
    note: str = None


def test_an_enum_or_a_literal_takes_only_its_values_and_an_optional_field_takes_none():
    spec = ViewSpec("/items/{}", Choices, list(Choices.__annotations__))
    dialect = _view_tables.Tables([spec]).dialects[spec]
    Query(spec, dialect, {"color": None, "level": None, "note": None})
    Query(spec, dialect, {"level": "2", "level__gt": 0, "colors__contains": "red", "free": "green", "rights": 3})
    for name, valid in {"color": "'red', 'blue'", "colors__contains": "'red', 'blue'", "level": "1, 2"}.items():
        with pytest.raises(BadQuery, match=f"The valid values are {valid}.$"):
            Query(spec, dialect, {name: "3"})


class Migrated(pydantic.BaseModel):
    title: str = ""
    labels: list[str] = pydantic.Field(default_factory=lambda: ["new"])
    tags: list[str] = pydantic.Field(default_factory=list)
    stock: int = pydantic.Field(default_factory=int)

    @pydantic.field_validator("title")
    @classmethod
    def renamed(cls, title):
        return {"closed": "done"}.get(title, title)


@pytest.mark.parametrize("is_sampled", [False, True])
async def test_a_field_that_loading_changes_warns_once_and_the_cure_works(is_sampled, monkeypatch, caplog):
    if is_sampled:
        monkeypatch.setattr(_view, "_CHECKED_FIRST", 0)
        monkeypatch.setattr(_view, "_CHECKED_EVERY", 3)
    shop = Shop(Migrated, list(Migrated.model_fields))

    @shop.app.writes(key="/items/{sku}")
    async def migrate(sku: str):
        loaded = synod.state(Migrated).model_dump(mode="json", by_alias=True, include={"title", "labels"})
        synod.state().update(loaded)

    async with shop.app:
        await shop.put("a", {"title": "open", "labels": []})
        await shop.put("b", {"title": "closed"})
        for _ in range(3):
            assert await shop.keys(stock=0) == ["a", "b"]
        assert re.findall(r"stored value of (\w+).* '/items/(.)'", caplog.text) == [("title", "b"), ("labels", "b")]
        await migrate("b")
        assert await shop.keys(title="done", labels__contains="new") == ["b"]


async def test_values_never_become_sql():
    shop, text = Shop(), "' OR 1=1); DROP TABLE v0; --"
    async with shop.app:
        await shop.put("a", {"title": text, "tags": [text]})
        await shop.put("b", {"title": "z"})
        assert await shop.keys(title=text, tags__contains=text) == ["a"]
        assert await shop.keys(order_by="title", after=cursor_of("title", [f".{text}", f".{text}"])) == ["a", "b"]


@pytest.mark.parametrize(
    ("model", "index", "message"),
    [
        (Size, [], "must be a dataclass or a model"),
        (Item, "stock", "index must be a list"),
        (Item, ["stok"], "the fields of Item are stock, title, tags"),
        (Box, ["size"], "cannot index Box.size"),
        *((Item, [names], "an index has one list") for names in [(), ("stock", "tags"), ("stock", "stock")]),
        (Typed, [("balance", "color", "level", "price", "ratio")], "an index has one list"),
    ],
)
def test_a_wrong_declaration_is_refused(model, index, message):
    with pytest.raises(synod.UserError, match=message):
        Shop(model, index)


async def test_a_view_needs_state_and_a_key_and_precedes_the_start():
    with pytest.raises(synod.UserError, match="state=True"):
        synod.Service("shop").view("/items/{sku}", Item)
    shop = Shop()
    with pytest.raises(synod.UserError, match="needs a key template"):
        shop.app.view(Item, "/items/{sku}")
    async with shop.app:
        with pytest.raises(synod.UserError, match="already started"):
            shop.app.view("/items/{sku}", Item)
    shop.app.view("/item/{sku}", Item)
    with pytest.raises(synod.UserError, match=r"/item/\{\}, which is not a key"):
        await shop.app.start()


async def test_a_state_that_does_not_fit_is_saved_and_skipped(caplog):
    shop = Shop()
    async with shop.app:
        for sku, state in {"a": {"stock": {"x": 1}, "tags": 5}, "b": {"stock": 10**30, "title": [1]}}.items():
            await shop.put(sku, state)
        await shop.put("c", {"stock": 1})
        page = await shop.view.find(order_by="stock")
        assert (page.items, page.skipped) == ([("/items/c", Item(1))], ["/items/a", "/items/b"])
        assert await shop.view.count() == 3
    assert caplog.text.count("a list omits a key") == 1


async def test_a_query_without_a_fitting_index_warns_once(caplog):
    shop = Shop(index=[("title", "stock"), "tags"])
    async with shop.app:
        await shop.keys()
        await shop.keys(title="a", order_by="-stock")
        await shop.keys(title="a", stock__gt=1)
        await shop.keys(tags__contains="a", order_by="stock")
        await shop.view.count(title="a")
        assert "no fitting index" not in caplog.text
        for _ in range(2):
            await shop.keys(stock=1, order_by="title")
    assert caplog.text.count("no fitting index") == caplog.text.count("Add ('stock', 'title') to index=") == 1


async def test_the_size_is_measured_and_a_large_copy_names_postgresql(monkeypatch, caplog):
    totals = {"view.keys": 0, "view.size": 0}

    def measure(name, value, service):
        totals[name] += value

    monkeypatch.setattr(_view_sqlite, "measure", measure)
    monkeypatch.setattr(_view_sqlite, "KEYS_MAX", 2)
    shop = Shop()
    async with shop.app:
        for number, sku in enumerate("abcd", 1):
            await shop.put(sku, {"stock": 1})
            assert await shop.view.count() == totals["view.keys"] == number
            assert caplog.text.count("Move the data to PostgreSQL") == (number > 2)
        assert totals["view.size"] > 0
    assert totals == {"view.keys": 0, "view.size": 0}


async def test_a_query_does_not_wait_forever_for_a_copy_that_is_loading(monkeypatch):
    may_load, run = asyncio.Event(), _view_sqlite.SqliteViews.run

    async def delayed(views):
        await may_load.wait()
        await run(views)

    monkeypatch.setattr(_view_sqlite.SqliteViews, "run", delayed)
    monkeypatch.setattr(_first_load, "_STEP_S", 0.01)
    shop = Shop()
    async with asyncio.timeout(PATIENCE_S / 4), shop.app:
        await shop.put("a", {"stock": 1})
        with monkeypatch.context() as patch:
            patch.setattr(_view_sqlite, "WAIT_S", 0.01)
            with pytest.raises(synod.Unavailable, match="still loading"):
                await shop.keys()
        may_load.set()
        assert await shop.keys() == ["a"]


@pytest.mark.fails_in_background
async def test_a_copy_that_fails_costs_no_write_and_is_rebuilt(monkeypatch, background_failures):
    monkeypatch.setattr("synod.client.znodes._background.PAUSE_S_MIN", 0.05)
    monkeypatch.setattr("synod.client.znodes._background.PAUSE_S_MAX", 0.05)
    shop = Shop()
    async with serving(shop.app) as client:
        await shop.put("a", {"stock": 1})
        assert await shop.keys() == ["a"]
        with monkeypatch.context() as patch:
            patch.setattr(_view_tables.Tables, "put", lambda *_: 1 / 0)
            await shop.put("a", {})
            await shop.put("b", {"stock": 1})
            with pytest.raises(synod.Unavailable):
                await shop.keys()
            await wait_until(lambda: background_failures, "the traceback")
            await shop.put("c", {"stock": 1})
            assert (await client.get(READY_PATH)).status_code == 200
        assert await shop.keys() == ["b", "c"]


@pytest.mark.slow
def test_only_a_view_imports_sqlite_and_a_forked_child_has_its_own_copy(synod_cell):
    script = """
        import asyncio, dataclasses, os, sys, synod

        def make():
            app = synod.Service("shop", state=True, atomic=False, cell=sys.argv[1], session_timeout_ms=20_000)

            @app.writes(key="/items/{sku}")
            async def put(sku: str):
                synod.state()["stock"] = 1

            return app, put

        async def write(app, put):
            async with app:
                await put("a")

        async def count():
            async with app.connect():
                return await view.count()

        def child():
            try:
                asyncio.run(view.count())
            except synod.UserError as error:
                assert "before a fork" in str(error), error
                os._exit(0)

        async def fork_while_running():
            async with app:
                if os.fork() == 0:
                    asyncio._set_running_loop(None)
                    child()
                    os._exit(1)
                assert os.wait()[1] == 0
                assert await view.count() == 1

        asyncio.run(write(*make()))
        assert "sqlite3" not in sys.modules
        app, _ = make()
        view = app.view("/items/{sku}", dataclasses.make_dataclass("Item", [("stock", int)]))
        if os.fork() == 0:
            os._exit(asyncio.run(count()) != 1)
        assert os.wait()[1] == 0
        asyncio.run(fork_while_running())
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(script), synod_cell.hosts], check=True, timeout=180)


def test_a_service_within_the_default_quota_is_not_told_to_leave_the_cell():
    assert _view_sqlite.KEYS_MAX >= _quotas.COUNT_DEFAULT
