"""A rollback and a restart undo exactly their own changes, and the references of the calling code stay valid."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import array
import asyncio
import contextlib
import io
import random
import uuid
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Annotated

import fastapi
import pytest
from pydantic import BaseModel, ConfigDict, GetPydanticSchema, SecretStr
from pydantic_core import core_schema

import synod
from framework.state.state_stores import few_shards, options, zookeeper
from framework.tables.library_world import Loan, Member, in_cell, library
from framework.tables.random_programs import CLASSES, IDS, SUMMED, Line, Model, Order, Refused, run_steps, shown
from framework.tables.shop_world import Shop
from synod.framework.state.models import _typed


def lines_of(data):
    return [*data["lines"], *data["by_name"].values()]


def add_notes(data):
    """Give each line a field of a newer release."""
    for line in lines_of(data):
        line["note"] = line["serial"]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 20))])
@pytest.mark.parametrize("classes", CLASSES)
async def test_a_random_program_saves_what_a_model_with_deep_copies_has(synod_cell, classes, seed):
    rng, shop = random.Random(f"{classes} {seed}"), Shop(CLASSES[classes][0])
    model = Model(rng, CLASSES[classes])
    async with shop.app.connect():
        for number in range(40):
            noted = set()
            if number % 4 == 3 and classes != "extra":  # that class would show the notes
                await shop.table.migrate(add_notes)
                noted = {line["serial"] for data in (await shop.stored()).values() for line in lines_of(data)}
            argument = model.new_order(rng.choice(IDS))
            steps = model.run(argument)

            async def program(argument, steps=steps):
                await run_steps(steps, [argument], shop.table, shop.transact)

            await shop.restarted(program, argument, restarts=rng.choice([0, 0, 1, 2]))
            saved = {order.id: shown(order) for order in await shop.table.find()}
            assert saved == {order.id: shown(order) for order in model.records.values()}, (number, steps)
            for data in (await shop.stored()).values() if noted else ():
                for line in lines_of(data):
                    assert line["serial"] not in noted or line.get("note") == line["serial"], (number, steps)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 20))])
@pytest.mark.parametrize("classes", SUMMED)
async def test_the_last_queries_of_a_random_program_equal_those_after_its_commit(synod_cell, classes, seed):
    rng, shop = random.Random(f"{classes} {seed}"), Shop(SUMMED[classes][0])
    model, table = Model(rng, SUMMED[classes]), shop.table

    async def answers():
        ranking = [order.id for order in await table.find(order_by=["-total", "price"])]
        sums, groups = [await table.sum("total"), await table.sum("price")], await table.count_by("total", count=0)
        return ranking, sums, groups, await table.count(total__gt=3, count=0)

    async def program(argument, steps):
        references = [argument]
        for start in range(0, len(steps), 8):
            await run_steps(steps[start : start + 8], references, table, shop.transact)
            found = await answers()
        return found

    async with shop.app.connect():
        for _ in range(12):
            argument = model.new_order(rng.choice(IDS))
            steps = model.run(argument)
            assert await shop.transact(program, argument, steps) == await answers(), steps


class Basket(BaseModel):
    model_config = ConfigDict(validate_assignment=True)
    id: int
    queue: deque[int] = deque([1, 2, 3])
    ordered: OrderedDict[str, int] = OrderedDict(a=1, b=2, c=3)
    counted: Counter[str] = Counter(a=1, b=2, c=3)
    members: set[int] = {1, 2, 3}
    pair: tuple[list[int], list[int]] = ([1], [2])
    secret: SecretStr = SecretStr("old")
    seen: int = 0


@pytest.mark.parametrize("name", ["queue", "ordered", "counted", "members"])
async def test_a_loop_over_a_collection_continues_after_a_rollback(synod_cell, name):
    shop = Shop(Basket)

    def spoil(basket):
        basket.pair[0].append(9)
        basket.secret = "new"
        basket.ordered["a"] = basket.counted["a"] = 9
        basket.counted["d"] = 9
        basket.members.add(9)

    async def walk():
        basket = await shop.table.add(Basket(id=1))
        for _ in getattr(basket, name):
            await shop.undone(lambda: spoil(basket))
            basket.seen += 1

    async with shop.app.connect():
        await shop.transact(walk)
        assert await shop.table.get(1) == Basket(id=1, seen=3)


class Box:
    def __init__(self, numbers):
        self.numbers = numbers


def custom(build, numbers_of):
    dumper = core_schema.plain_serializer_function_ser_schema(lambda value: list(numbers_of(value)))
    schema = core_schema.no_info_plain_validator_function(
        lambda given: build(given) if isinstance(given, list) else given, serialization=dumper
    )
    return GetPydanticSchema(lambda *_: schema)


class Measured(BaseModel):
    id: int
    box: Annotated[Box, custom(Box, lambda box: box.numbers)]
    samples: Annotated[array.array, custom(lambda numbers: array.array("i", numbers), list)]


async def test_a_value_of_another_class_is_restored_or_fails_the_transaction(synod_cell):
    shop = Shop(Measured)

    async def add(number, change):
        record = await shop.table.add(Measured(id=number, box=[1], samples=[1]))
        await shop.undone(lambda: change(record))

    async with shop.app.connect():
        await shop.transact(add, 1, lambda record: record.box.numbers.append(2))
        with pytest.raises(synod.UserError, match="cannot be changed back"):
            await shop.transact(add, 2, lambda record: record.samples.append(2))
        assert await shop.stored() == {1: {"id": 1, "box": [1], "samples": [1]}}


@in_cell
async def test_a_record_may_be_invalid_while_a_function_runs(library):
    await library.put(Member(name="ann"))

    async def top_up():
        (await library.members.get("ann")).credit += 7

    async def handler():
        (await library.members.get("ann")).credit -= 5
        await library.transact(top_up)

    assert (await library.request(handler)).status_code == 200
    assert await library.credits() == {"ann": 2}


async def numbers():
    yield 1


USED_UP = {
    "generator": (lambda: (number for number in [1]), list),
    "nested iterator": (lambda: {"rows": [iter([1])]}, lambda given: list(given["rows"][0])),
    "async generator": (numbers, lambda _: None),
    "file": (lambda: io.StringIO("1"), io.StringIO.read),
    "upload": (lambda: fastapi.UploadFile(io.BytesIO(b"1")), lambda given: given.file.read()),
    "namespace": (lambda: SimpleNamespace(rows=iter([1])), lambda given: list(given.rows)),
}


@pytest.mark.parametrize("kind", USED_UP)
async def test_a_function_does_not_restart_with_a_used_argument(synod_cell, kind):
    shop, (make, use) = Shop(Order), USED_UP[kind]

    async def add(given):
        use(given)
        await shop.table.add(Order(id=1))

    async with shop.app.connect():
        with pytest.raises(synod.UserError, match=r"cannot run again after a conflict.*Nothing was saved"):
            await shop.restarted(add, make())
        assert await shop.table.count() == 0
        await shop.restarted(add, make(), restarts=0)
        assert await shop.table.count() == 1


async def test_a_function_restarts_with_its_records_as_they_were(synod_cell, tmp_path):
    shop, orders, client = Shop(Order), {1: Order(id=1, count=100), 2: Order(id=2, count=100)}, Box([])

    async def add(orders, lines, row, client, _log):
        client.numbers.append(1)
        row["cents"] *= 100
        lines.reverse()
        lines[0].tags.append("last")
        for order in orders:
            order.count -= row["cents"] // 10
            order.lines += lines
            await shop.table.add(order)

    async with shop.app.connect():
        with (tmp_path / "log").open("w") as log:
            await shop.restarted(add, orders.values(), [Line(serial=1), Line(serial=2)], {"cents": 1}, client, log)
        lines = [Line(serial=2, tags=["last"]), Line(serial=1)]
        assert await shop.table.find() == [*orders.values()] == [Order(id=id_, count=90, lines=lines) for id_ in (1, 2)]
        assert client.numbers == [1, 1]


@pytest.mark.parametrize("beside", ["assignment", "assignment in a thread", "add", "other object"])
async def test_a_rollback_does_not_silently_undo_the_change_of_another_task(synod_cell, beside):
    shop, has_begun, has_changed = Shop(Order), asyncio.Event(), asyncio.Event()

    async def fail():
        has_begun.set()
        await has_changed.wait()
        raise Refused

    async def change(line):
        if beside == "add":
            await shop.table.add(Order(id=2))  # its read is under way when the function begins
        else:
            await has_begun.wait()
            target = line.model_copy() if beside == "other object" else line
            if beside == "assignment in a thread":
                await asyncio.to_thread(setattr, target, "count", 1)
            else:
                target.count = 1
        has_changed.set()

    async def both():
        order = await shop.table.add(Order(id=1, lines=[Line(serial=1)]))
        await asyncio.gather(change(order.lines[0]), shop.transact(fail), return_exceptions=True)

    async with shop.app.connect():
        is_harmless = beside == "other object"
        with contextlib.nullcontext() if is_harmless else pytest.raises(synod.UserError, match="cannot be told from"):
            await shop.transact(both)
        assert await shop.table.count() == is_harmless


def test_a_test_learns_of_an_argument_that_prevents_a_restart(synod_cell, caplog):
    shop = Shop(Order)

    @shop.app.transaction
    def add_all(numbers):
        for number in numbers:
            shop.table.blocking.add(Order(id=number))

    synod_cell.restart_transactions()
    add_all(numbers=iter([1, 2]))
    assert shop.table.blocking.count() == 2
    assert "add_all cannot run again after a conflict" in caplog.text


@pytest.mark.parametrize("is_deep", [False, True])
async def test_a_copy_of_a_changed_record_keeps_the_fields_of_a_newer_release(synod_cell, is_deep):
    shop = Shop(Order)

    async def amend():
        order = await shop.table.get(1)
        order.lines[0].count += 1
        (await shop.table.put(order.model_copy(deep=is_deep))).count = 5

    async with shop.app.connect():
        await shop.transact(shop.table.add, Order(id=1, lines=[Line(serial=7)]))
        await shop.table.migrate(add_notes)
        await shop.transact(amend)
        [data] = (await shop.stored()).values()
        assert (data["count"], data["lines"][0]["count"], data["lines"][0]["note"]) == (5, 1, 7)


async def test_a_replaced_item_that_loses_the_fields_of_a_newer_release_is_logged(synod_cell, caplog):
    class Item(Line):
        pass

    class Cart(BaseModel):
        id: int
        lines: list[Item]
        by_name: dict[str, Item] = {}

    shop = Shop(Cart)

    async def change(function):
        function((await shop.table.get(1)).lines)

    async with shop.app.connect():
        await shop.transact(shop.table.add, Cart(id=1, lines=[Item(serial=7), Item(serial=8)]))
        await shop.table.migrate(add_notes)
        await shop.transact(change, list.pop)
        assert "note" not in caplog.text
        await shop.transact(change, lambda lines: lines.append(lines.pop().model_copy(update={"count": 1})))
        assert "Item in a list was replaced" in caplog.text


@dataclass
class Wallet:
    id: uuid.UUID = field(init=False, default_factory=uuid.uuid4)
    number: int = field(init=False, default=100)


async def test_a_field_without_init_is_an_id_a_filter_and_a_unique_value(synod_cell):
    shop, wallet = Shop(Wallet, unique=["number"]), Wallet()
    async with shop.app:
        await shop.transact(shop.table.add, wallet)
        assert await shop.table.find(number=100, order_by="number") == [await shop.table.get(wallet.id)] == [wallet]
        with pytest.raises(synod.Taken):
            await shop.transact(shop.table.add, Wallet())


class Series(BaseModel):
    id: int
    samples: list[int]


@dataclass
class PlainSeries:
    id: int
    samples: list[int]


@pytest.mark.parametrize("model", [Series, PlainSeries])
async def test_an_oversized_record_is_refused_before_its_round_trip_is_checked(synod_cell, monkeypatch, model):
    shop, checked = Shop(model), []
    monkeypatch.setattr(_typed, "checked_dump", lambda *arguments, **_: checked.append(arguments))
    async with shop.app.connect():
        with pytest.raises(synod.UserError, match="the limit is 262,144"):
            await shop.transact(shop.table.add, model(id=1, samples=list(range(200_000))))
    assert not checked
