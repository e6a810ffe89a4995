"""A stored member that the program did not change is the same after a save, whatever the model's validators show.

Each random change is made twice: in a model that converts what it loads, and in the stored JSON itself.
"""

import copy
import dataclasses
import enum
import itertools
import random
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, Base64Bytes, BaseModel, BeforeValidator, Field, create_model, model_validator
from typing_extensions import TypedDict

from framework.tables.shop_world import Shop


class Method(enum.StrEnum):
    CARD, CASH, OTHER = "card", "cash", "other"

    @classmethod
    def _missing_(cls, _value):
        return cls.OTHER


Lower = Annotated[str, AfterValidator(str.lower)]

LEAVES = [  # a type, a stored value that it shows differently, a value to assign, and what that is stored as
    (Method, "transfer", Method.CASH, "cash"),
    (Lower, "Ann", "BOB", "bob"),
    (Annotated[int, AfterValidator(lambda stars: min(stars, 5))], 9, 2, 2),
    (Annotated[str | None, BeforeValidator(lambda text: text or None)], "", "a", "a"),
]


class Shape:
    """A random type, made of lists, dicts and models."""

    def __init__(self, rng, depth, kind=None):
        self.kind = kind or rng.choice(["leaf"] + ["list", "dict", "model", "dataclass"] * bool(depth))
        if self.kind == "leaf":
            self.annotation, self._old, self._assigned, self._saved = rng.choice(LEAVES)
        elif self.kind in ("list", "dict"):
            self.parts = dict.fromkeys([0, 1, 2] if self.kind == "list" else "abc", inner := Shape(rng, depth - 1))
            self.annotation = list[inner.annotation] if self.kind == "list" else dict[str, inner.annotation]
        else:
            self.parts = {name: Shape(rng, depth - 1) for name in "ab"}
            fields = {"id": int} | {name: part.annotation for name, part in self.parts.items()}
            if self.kind == "model":
                self.annotation = create_model("Part", **fields)
            else:
                self.annotation = dataclasses.make_dataclass("Part", fields.items())

    def stored(self, serials):
        if self.kind == "leaf":
            return self._old
        own = {} if self.kind in ("list", "dict") else {"id": next(serials)}
        own |= {name: part.stored(serials) for name, part in self.parts.items()}
        return [*own.values()] if self.kind == "list" else own

    def change(self, rng, value, data):
        """Make one change in a loaded value and in its JSON, and return both."""
        if self.kind == "leaf":
            return self._assigned, self._saved
        if self.kind in ("model", "dataclass"):
            name = rng.choice("ab")
            item, data[name] = self.parts[name].change(rng, getattr(value, name), data[name])
            setattr(value, name, item)
        elif value:
            place, draw = rng.choice(range(len(value)) if self.kind == "list" else [*value]), rng.random()
            if draw < 0.15:
                del value[place], data[place]
            elif draw < 0.3 and self.kind == "list":
                value.reverse()
                data.reverse()
            else:
                value[place], data[place] = self.parts[place].change(rng, value[place], data[place])
        return value, data


async def with_stored(model, data, change):
    """Store some JSON as another release, let the model change it, and return what is stored then."""
    raw = create_model("Raw", **dict.fromkeys(data, Any) | {"id": int})
    newer = Shop(raw)
    shop = Shop(model, newer.app.name)
    async with newer.app.connect(), shop.app.connect():
        await newer.transact(newer.table.add, raw(**copy.deepcopy(data)))

        async def run():
            await change(shop.table, await shop.table.get(data["id"]))

        await shop.transact(run)
        return (await newer.stored())[data["id"]]


@pytest.mark.sampled(every=10)
@pytest.mark.parametrize("seed", range(300))
async def test_a_random_change_stores_nothing_but_itself(synod_cell, seed):
    rng = random.Random(seed)
    shape = Shape(rng, 3, "model")
    expected = shape.stored(itertools.count())

    async def change(table, record):
        shape.change(rng, record, expected)
        if (draw := rng.random()) < 0.5:
            await table.put(record if draw < 0.25 else record.model_copy())

    assert await with_stored(shape.annotation, expected, change) == expected


class Line(BaseModel):
    method: Method
    count: int = 0
    note: Lower = ""


class Options(TypedDict):
    size: int


def line(method, count=0, note=""):
    return {"method": method, "count": count, "note": note}


def known_only(items):
    return [item for item in items if item != "new"]


def reorder(lines):
    lines[1].note = "LATE"
    del lines[0]


Known = Annotated[list[str], AfterValidator(known_only)]
Sorted = Annotated[list[Line], AfterValidator(lambda lines: sorted(lines, key=lambda line: line.count))]


@pytest.mark.parametrize("has_serializer", [False, True])
@pytest.mark.parametrize(
    ("kind", "stored", "change", "saved"),
    [
        (list[Method], ["wire", "card"], lambda items: items.append(Method.CASH), ["wire", "card", "cash"]),
        (list[Method], ["wire", "card", "coin"], lambda items: items.pop(0), ["card", "coin"]),
        (set[Method], ["coin", "wire"], len, ["coin", "wire"]),
        (set[Method], ["card", "wire"], lambda items: items.remove(Method.CARD), ["wire"]),
        (dict[Method, int], {"wire": 1, "card": 1}, lambda sums: sums.update(card=2), {"wire": 1, "card": 2}),
        (Options, {"size": 1, "color": 2}, lambda options: options.update(size=3), {"size": 3, "color": 2}),
        (Known, ["a", "new"], lambda items: items.append("b"), ["a", "b"]),
        (Known, ["a", "new"], len, ["a", "new"]),
        (Annotated[list[Lower], AfterValidator(sorted)], ["B", "A"], lambda items: items.pop(0), ["b"]),
        (
            list[tuple[int, Method]],
            [[1, "wire"]],
            lambda items: items.__setitem__(0, (2, Method.OTHER)),
            [[2, "other"]],
        ),
        (Known, ["a", "new"], list.clear, []),
        (
            Annotated[list[str], AfterValidator(lambda tags: tags or ["a"])],
            [],
            lambda tags: tags.append("b"),
            ["a", "b"],
        ),
        (list[Line], [line("wire"), line("coin")], reorder, [line("coin", note="late")]),
        (list[Line], [line("wire") | {"fee": 1}], len, [line("wire") | {"fee": 1}]),
        (Sorted, [line("wire", 2), line("coin", 1)], len, [line("wire", 2), line("coin", 1)]),
        (
            Sorted,
            [line("wire", 1), line("coin", 2)],
            lambda lines: setattr(lines[0], "count", 3),
            [line("coin", 2), line("wire", 3)],
        ),
        (
            list[create_model("Named", __base__=Line, note=str)],
            [line("wire", note="a")],
            lambda lines: lines.append(lines.pop().model_copy(update={"count": 1})),
            [line("wire", 1, "a")],
        ),
        (list[Line], [line("wire", 1)], lambda lines: lines.__setitem__(0, Line(method="other")), [line("other")]),
    ],
)
async def test_a_collection_keeps_what_its_validators_convert_or_hide(
    synod_cell, kind, stored, change, saved, has_serializer
):
    model = create_model("Holder", id=int, item=kind, visits=int, data=Base64Bytes if has_serializer else str)

    async def run(_table, record):
        change(record.item)
        record.visits += 1

    data = {"id": 1, "item": stored, "visits": 0, "data": "YWJj"}
    assert await with_stored(model, data, run) == data | {"item": saved, "visits": 1}


@pytest.mark.parametrize("roles", [[], ["read"]])
async def test_an_assigned_collection_replaces_the_hidden_items_too(synod_cell, roles):
    async def run(_table, record):
        record.roles, record.visits = roles, 1

    model = create_model("Holder", id=int, roles=Known, visits=int)
    assert (await with_stored(model, {"id": 1, "roles": ["new"], "visits": 0}, run))["roles"] == roles


class Bill(BaseModel):
    id: int
    method: Method
    count: int = Field(ge=0)
    total: int

    @model_validator(mode="after")
    def derive(self):
        self.total = 10 * self.count
        return self


async def test_a_derived_field_follows_a_change_and_a_query_touches_nothing(synod_cell):
    async def run(table, bill):
        assert (await table.sum("total"), await table.count(method="other")) == (7, 0)
        bill.count, bill.method = 2, Method.CASH
        assert (await table.sum("total"), await table.count(method="cash")) == (20, 1)
        bill.method = Method.OTHER

    data = {"id": 1, "method": "wire", "count": 1, "total": 7}
    assert await with_stored(Bill, data, run) == data | {"count": 2, "total": 20}
