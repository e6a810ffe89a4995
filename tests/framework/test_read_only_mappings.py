"""A read-only mapping is plain data wherever a dict is, and hides no change of what it contains."""

import datetime as dt
import json
from collections import ChainMap, UserDict, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, make_dataclass
from types import MappingProxyType
from zoneinfo import ZoneInfo

import fastapi
import httpx
import pydantic
import pytest

import synod
from _waiting import wait_until
from framework.tables.shop_world import Shop
from synod import Request
from synod.framework.stores._answers import encode

NODES = ["a", "b", "c"]
NOON = dt.datetime(2027, 1, 10, 12, tzinfo=ZoneInfo("Europe/Berlin"))
MISSING = sentinel("MISSING")


class Labeled(frozendict):
    def __new__(cls, label, entries):
        mapping = super().__new__(cls, entries)
        mapping.label = label
        return mapping

    def __getnewargs__(self):
        return self.label, dict(self)


READ_ONLY = {"frozendict": frozendict, "proxy": MappingProxyType, "subclass": lambda entries: Labeled("mine", entries)}
OTHERS = {"UserDict": UserDict, "ChainMap": lambda entries: ChainMap({}, UserDict(entries))}
each_read_only = pytest.mark.parametrize("mapping", READ_ONLY.values(), ids=READ_ONLY)


@dataclass
class Account:
    id: int
    balance: int = 0
    notes: list[str] = field(default_factory=list)


@dataclass
class Batch:
    accounts: object


@pytest.mark.parametrize("mapping", (READ_ONLY | OTHERS).values(), ids=READ_ONLY | OTHERS)
async def test_a_restart_saves_a_bonus_once(synod_cell, mapping):
    shop = Shop(Account)
    places = [
        (lambda inner: inner, lambda outer: outer),
        (lambda inner: [inner], lambda outer: outer[0]),
        (Batch, lambda outer: outer.accounts),
        (lambda inner: mapping({"inner": inner}), lambda outer: outer["inner"]),
    ]

    async def welcome(given, unwrap):
        account = unwrap(given)["new"]
        account.balance += 10
        account.notes.append("bonus")
        await shop.table.put(account)

    async with shop.app.connect():
        for number, (wrap, unwrap) in enumerate(places):
            account = Account(number)
            await shop.restarted(welcome, wrap(mapping({"new": account})), unwrap, restarts=2)
            assert await shop.table.get(number) == account == Account(number, 10, ["bonus"])


@each_read_only
async def test_a_list_inside_gets_the_changes_of_one_attempt(synod_cell, mapping):
    shop, given = Shop(Account), mapping({"log": []})

    async def note(logs):
        assert (type(logs), getattr(logs, "label", "mine")) == (type(given), "mine")
        logs["log"].append("done")

    async with shop.app.connect():
        await shop.restarted(note, given)
    assert given["log"] == ["done"]


async def test_the_dict_behind_a_proxy_may_change_and_keeps_its_defaults(synod_cell):
    shop, prices, groups = Shop(Account), {"tea": 1}, defaultdict(list, known=[])

    async def read(given_prices, given_groups, default):
        prices["tea"] += 1  # as other code would
        return given_prices["tea"], given_groups["unknown"], default

    async with shop.app.connect():
        assert await shop.restarted(read, MappingProxyType(prices), MappingProxyType(groups), MISSING) == (
            3,
            [],
            MISSING,
        )


def models(origin):
    fields = {"id": int, "tags": origin[str, list[str]], "times": origin[int, dt.datetime]}
    yield make_dataclass("Ticket", fields.items())
    if origin is not MappingProxyType:  # pydantic does not support it
        yield pydantic.create_model("Ticket", **fields)


@pytest.mark.parametrize(
    ("origin", "model"),
    [(origin, model) for origin in (frozendict, MappingProxyType, Mapping) for model in models(origin)],
)
async def test_a_field_comes_back_whole_and_its_items_change_like_others(synod_cell, origin, model, caplog):
    shop, mapping = Shop(model), frozendict if origin is Mapping else origin

    async def tag():
        ticket = await shop.table.get(1)
        ticket.tags["team"].append("saved")
        await shop.undone(lambda: ticket.tags["team"].append("undone"))

    async with shop.app.connect():
        await shop.restarted(shop.table.put, model(id=1, tags=mapping({"team": []}), times=mapping({7: NOON})))
        await shop.restarted(tag)
        ticket = await shop.table.get(1)
    assert isinstance(ticket.tags, origin)
    assert (ticket.tags, ticket.times, ticket.times[7].tzinfo) == ({"team": ["saved"]}, {7: NOON}, NOON.tzinfo)
    assert not [record.message for record in caplog.records if "Ticket" in record.message]


async def test_a_change_inside_a_field_of_a_loaded_argument_is_refused(synod_cell):
    model = next(models(frozendict))
    shop = Shop(model)

    async def tag(ticket):
        ticket.tags["team"].append("lost")

    async with shop.app.connect():
        await shop.transact(shop.table.put, model(1, frozendict(team=[]), frozendict()))
        with pytest.raises(synod.UserError, match="cannot be changed here"):
            await shop.transact(tag, await shop.table.get(1))


@each_read_only
async def test_a_migration_may_return_one(synod_cell, mapping):
    shop = Shop(Account)
    async with shop.app.connect():
        await shop.transact(shop.table.put, Account(1))
        await shop.table.migrate(lambda data: mapping({**data, "balance": 5}))
        assert await shop.table.get(1) == Account(1, 5)


@each_read_only
async def test_the_state_of_a_key_and_a_task_take_one(synod_cell, mapping, caplog):
    api, received = fastapi.FastAPI(), []
    app = synod.Service("desk", api, key="/desks/{name}", state=True)

    @app.task
    async def report(plain, typed: frozendict[int, dt.datetime], counts: frozendict[str, int]):
        received.append((plain, typed, counts))

    @api.post("/desks/{name}")
    async def store(name: str):
        synod.state()["tags"] = mapping({"team": ("a",)})
        report.send(mapping({"a": [1]}), mapping({7: NOON}), mapping({"a": 1}))

    @api.get("/desks/{name}")
    async def load(name: str):
        return synod.state()["tags"]

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
        (await client.post("/desks/1")).raise_for_status()
        assert (await client.get("/desks/1")).json() == {"team": ["a"]}
        await app.run_calls()
        await wait_until(lambda: received, "the task")
    [(plain, typed, counts)] = received
    assert (plain, typed, typed[7].tzinfo, counts) == ({"a": [1]}, {7: NOON}, NOON.tzinfo, {"a": 1})
    assert type(typed) is type(counts) is frozendict


@each_read_only
def test_named_nodes_store_one_and_refuse_what_a_dict_may_not_hold(mapping):
    with synod.DistributedSystem(mapping(dict.fromkeys(NODES, 1)), join=False) as system:
        system.write("one", mapping({"pair": (1, 2)}))
        system.write_many(mapping({"two": [mapping({"a": 1})]}))
        system.update("three", lambda old: mapping({"count": old["count"] + 1}), default=mapping({"count": 0}))
        assert [system.read(key) for key in ("one", "two", "three")] == [{"pair": [1, 2]}, [{"a": 1}], {"count": 1}]
        for entries, fault in [({1: 2}, "the key 1"), ({"a": MISSING}, "type sentinel")]:
            with pytest.raises(synod.UserError, match=fault):
                system.write("one", mapping(entries))
        assert system.read("absent", default=MISSING) is MISSING
        assert system.update("absent", lambda old: old is MISSING, default=MISSING) is True


@each_read_only
def test_a_handler_takes_and_returns_one(mapping):
    def echo(request, _system):
        return mapping(request.value)

    def latest(request: Request[frozendict[int, dt.datetime]], _system) -> frozendict[str, dt.datetime]:
        assert type(request.value) is frozendict
        return mapping({"latest": max(request.value.values())})

    handlers, limits = mapping({"echo": echo, "latest": latest}), mapping({"echo": 1})
    with synod.DistributedSystem(NODES, join=False, handler=handlers, concurrency=limits) as system:
        assert system.process_request(Request("read", path="echo", value=mapping({"a": b"1"}))).value == {"a": b"1"}
        request = Request("read", path="latest", value=mapping({7: NOON}))
        result = system.process_request(request, returns=frozendict[str, dt.datetime]).value
        assert (type(result), result, result["latest"].tzinfo) == (frozendict, {"latest": NOON}, NOON.tzinfo)
        with pytest.raises(synod.UserError, match="sentinel"):
            system.process_request(Request("read", path="echo", value=mapping({"a": MISSING})))


@each_read_only
def test_the_answer_of_a_fenced_write_may_be_one(mapping):
    answer = mapping({"due": NOON.date()})
    for returns in (None, Mapping[str, dt.date], frozendict[str, dt.date]):
        assert json.loads(encode(answer, returns)) == {"due": "2027-01-10"}


class Limits(pydantic.BaseModel):
    by_plan: frozendict[str, int] = frozendict(free=1)
    by_user: Mapping[str, int] = frozendict()


@each_read_only
async def test_settings_have_one(synod_cell, mapping):
    async with synod.Settings(Limits, "/shop/settings") as settings:
        await settings.change({"by_plan.paid": 5, "by_user": mapping({"ada": 2})})
        await wait_until(lambda: settings.now.by_user, "the new version")
        assert settings.now == Limits(by_plan=frozendict(free=1, paid=5), by_user={"ada": 2})
