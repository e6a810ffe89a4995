"""A read-only value refuses every change, and is an ordinary value in all other ways."""

import copy
import dataclasses
import datetime as dt
import functools
import json
import operator
import pickle
import pprint
import random
from collections import Counter, OrderedDict, defaultdict, deque
from decimal import Decimal
from typing import Any, NamedTuple

import pytest
import yaml
from pydantic import BaseModel, ConfigDict, RootModel, model_validator

import synod
from synod.framework.conversion import dump
from synod.framework.conversion._size import exceeding_size
from synod.framework.state.models import Freezer, freeze, origin_of, thaw

COLLECTIONS = {
    "list": lambda: [2, 1],
    "dict": lambda: {2: 1, 1: 2},
    "set": lambda: {2, 1},
    "deque": lambda: deque([2, 1], 5),
    "bytearray": lambda: bytearray([2, 1]),
    "defaultdict": lambda: defaultdict(int, {2: 1, 1: 2}),
    "OrderedDict": lambda: OrderedDict({2: 1, 1: 2}),
    "Counter": lambda: Counter({2: 1, 1: 2}),
}
each_collection = pytest.mark.parametrize("make", COLLECTIONS.values(), ids=COLLECTIONS)

ARGUMENTS = [
    (),
    (0,),
    (2,),
    (3,),
    (0, 3),
    (3, 3),
    ([3],),
    ([2],),
    ({2},),
    ({3},),
    ({3: 4},),
    (b"3",),
    (Counter({2: 1}),),
]


def refused():
    return pytest.raises(synod.UserError, match="cannot be changed here")


class Pair(NamedTuple):
    left: list[int]
    right: int


@dataclasses.dataclass
class Line:
    notes: list[str]


@dataclasses.dataclass(slots=True)
class Slotted:
    notes: list[str]


class Order(BaseModel):
    model_config = ConfigDict(extra="allow", validate_assignment=True)

    status: str = "new"
    parts: Any = None

    @functools.cached_property
    def label(self):
        return self.status.upper()

    @model_validator(mode="after")
    def tidy(self):
        if isinstance(self.parts, list):
            self.parts.sort()
        return self


class Tags(RootModel[list[str]]):
    pass


@each_collection
def test_no_method_changes_a_collection(make):
    frozen, refusals = freeze(make()), 0
    for name in set(dir(make())) - {"__init__", "__setattr__", "__delattr__", "__class__"}:
        for arguments in ARGUMENTS:
            try:
                getattr(frozen, name)(*arguments)
            except synod.UserError:
                refusals += 1
            except TypeError, ValueError, LookupError, NotImplementedError, AttributeError:
                pass  # these arguments do not fit this method
            assert (frozen, [*frozen]) == (make(), [*make()]), (name, arguments)
    assert refusals > 5


@each_collection
def test_each_copy_of_a_collection_is_ordinary(make):
    frozen = freeze(make())
    assert repr(frozen) == repr(make())
    for other in (frozen.copy(), copy.copy(frozen), copy.deepcopy(frozen), pickle.loads(pickle.dumps(frozen))):
        assert (type(other) is type(make()), repr(other)) == (True, repr(make()))
    assert type(type(frozen)()) is type(make())
    assert dump(frozen) == dump(make())


@pytest.mark.parametrize(
    ("value", "part_of"),
    [
        ({"a": [[1]]}, lambda value: value["a"][0]),
        (([1], 2), operator.itemgetter(0)),
        (Pair([1], 2), operator.attrgetter("left")),
        (frozendict(a=[1]), operator.itemgetter("a")),
        (defaultdict(list), operator.itemgetter("absent")),
        (deque([Line(["a"])]), lambda value: value[0].notes),
        ([Slotted(["a"])], lambda value: value[0].notes),
        (Order(extra=[1]), operator.attrgetter("extra")),
        (Tags(["a"]), operator.attrgetter("root")),
    ],
)
def test_the_parts_of_a_value_are_read_only(value, part_of):
    frozen = freeze(copy.deepcopy(value))
    with refused():
        part_of(frozen).append(3)
    assert (frozen, isinstance(frozen, type(value))) == (value, True)


@pytest.mark.parametrize(
    "change",
    [
        lambda order: setattr(order, "status", "paid"),
        lambda order: setattr(order, "extra", 1),
        lambda order: vars(order).update(status="paid"),
        lambda order: random.Random(1).shuffle(order.parts),
    ],
)
def test_a_model_refuses_a_change(change):
    order = freeze(Order(parts=[1, 2, 3]))
    with refused():
        change(order)
    assert order == Order(parts=[1, 2, 3])


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (dt.datetime.fromisoformat("2027-01-01T00:00Z"), dt.datetime.fromisoformat("2027-01-01T09:00+09:00")),
        (Decimal(5), Decimal("5.00")),
        ({"b": 1, "a": 2}, {"a": 2, "b": 1}),
    ],
)
def test_an_equal_value_that_looks_different_is_a_change(old, new):
    order, listed = freeze(Order(parts=old)), freeze([old])
    order.parts = listed[0] = copy.deepcopy(old)
    with refused():
        order.parts = new
    with refused():
        listed[0] = new


def test_the_size_of_a_value_includes_lists_beside_a_read_only_one():
    assert exceeding_size([freeze([0]), [0] * 1000, None], 1000) is not None


def test_an_equal_set_is_no_change():
    order = freeze(Order(parts={0, 8}))
    order.parts = {8, 0}
    assert pprint.pformat(freeze({"b": 1, "a": 2})) == "{'a': 2, 'b': 1}"


def test_what_changes_no_field_is_allowed():
    order, line = freeze(Order(parts=[2, 1])), freeze(Line(["a"]))
    order.status = "new"
    line.is_mine = True
    assert (Order.model_validate(order), order.label, line.is_mine) == (order, "NEW", True)
    assert yaml.safe_dump(vars(line)) == yaml.safe_dump({"notes": ["a"], "is_mine": True})
    assert json.loads(order.model_dump_json()) == {"status": "new", "parts": [1, 2]}


@pytest.mark.parametrize("kind", [Line, Slotted])
def test_thaw_brings_the_very_collections_back(kind):
    value, frozen = kind(notes := ["a"]), []
    Freezer(frozen).freeze(value, "origin")
    assert (origin_of(value), origin_of(copy.copy(value))) == ("origin", None)
    thaw(frozen)
    assert (value.notes is notes, origin_of(value)) == (True, None)


def test_an_object_in_the_memory_of_a_read_only_one_is_writable():
    earlier = [freeze(Slotted([])) for _ in range(1000)]
    ids = set(map(id, earlier))
    del earlier[::2]
    later = [Slotted([]) for _ in range(1000)]
    assert ids & set(map(id, later))
    assert not any(map(origin_of, later))
