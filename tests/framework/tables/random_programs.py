"""Random programs on nested records, and a plain model of what they must save.

A program is a list of steps. Each step that finds an object appends it to the program's references, and later steps change objects
only through those. The model generates the program while it runs it, and undoes a function by going back to a deep copy.
"""

import copy
import dataclasses
import itertools
from collections import deque
from decimal import Decimal

from pydantic import BaseModel, ConfigDict, model_validator


class Line(BaseModel):
    serial: int
    count: int = 0
    price: Decimal = Decimal(1)
    tags: list[str] = []


class Order(BaseModel):
    id: int
    count: int = 0
    price: Decimal = Decimal(1)
    lines: list[Line] = []
    by_name: dict[str, Line] = {}


class OpenLine(Line):
    model_config = ConfigDict(extra="allow")
    tags: set[str] = set()


class OpenOrder(Order):
    model_config = ConfigDict(extra="allow")
    lines: list[OpenLine] = []
    by_name: dict[str, OpenLine] = {}


@dataclasses.dataclass(slots=True)
class PlainLine:
    serial: int
    count: int = dataclasses.field(init=False, default=0)
    price: Decimal = Decimal(1)
    tags: deque[str] = dataclasses.field(default_factory=deque)


@dataclasses.dataclass
class PlainOrder:
    id: int
    count: int = dataclasses.field(init=False, default=0)
    price: Decimal = Decimal(1)
    lines: list[PlainLine] = dataclasses.field(default_factory=list)
    by_name: dict[str, PlainLine] = dataclasses.field(default_factory=dict)


def derive_total(order):
    order.total = order.count + sum(line.count + len(line.tags) + 1 for line in order.lines)
    return order


class SummedOrder(Order):
    total: int = 0
    derive = model_validator(mode="after")(derive_total)


@dataclasses.dataclass
class PlainSummedOrder(PlainOrder):
    total: int = 0
    __post_init__ = derive_total


SUMMED = {"pydantic": (SummedOrder, Line), "dataclass": (PlainSummedOrder, PlainLine)}
CLASSES = {"pydantic": (Order, Line), "extra": (OpenOrder, OpenLine), "dataclass": (PlainOrder, PlainLine)}
IDS = range(4)
_PRICES = [Decimal(1), Decimal("1.0"), Decimal("1.00"), Decimal(2)]  # three are equal, but are stored differently


class Refused(Exception):
    """What a joined function raises."""


def shown(record):
    """Return everything that is stored, in a form that tells equal prices apart."""
    if isinstance(record, Line | PlainLine):
        tags = sorted(record.tags) if isinstance(record.tags, set) else list(record.tags)
        own = record.serial, tags
    else:
        own = [shown(line) for line in record.lines], {name: shown(line) for name, line in record.by_name.items()}
    extra = {name: item for name, item in (getattr(record, "model_extra", None) or {}).items() if name != "note"}
    return record.count, str(record.price), extra, own


def change(step, references):
    """Run a step that calls no table."""
    match step:
        case "attribute", target, name:
            references.append(getattr(references[target], name))
        case "item", target, place:
            references.append(references[target][place])
        case "assign", target, name, value:
            setattr(references[target], name, copy.deepcopy(value))
        case "count", target:
            references[target].count += 1
        case "call", target, method, *arguments:
            getattr(references[target], method)(*copy.deepcopy(arguments))
        case _:
            raise AssertionError(step)


class Model:
    """The records of a table as plain objects.

    Attributes:
        records: by ID.
    """

    def __init__(self, rng, classes):
        self._rng, (self._order, self._line) = rng, classes
        self._serials = itertools.count()
        self.records = {}
        self._references = []

    def new_order(self, number):
        return self._order(id=number, lines=[self._new_line() for _ in range(3)], by_name={"a": self._new_line()})

    def _new_line(self):
        return self._line(serial=next(self._serials))

    def run(self, argument):
        """Return a program that first puts its argument, and apply it."""
        self.records = copy.deepcopy(self.records)  # objects that two records have shared are stored twice
        self.records[argument.id] = copy.deepcopy(argument)
        self._references = [self.records[argument.id]]
        return [("put", 0), *self._steps(30, depth=0)]

    def _steps(self, count, depth):
        steps = []
        for _ in range(count):
            draw = self._rng.random()
            if draw < 0.12 and depth < 3:
                steps.append(self._function(depth))
            elif draw < 0.35 or not (targets := self._reachable_references()):
                steps.append(self._table_step())
            else:
                steps.append(self._object_step(self._rng.choice(targets)))
                change(steps[-1], self._references)
        return steps

    def _function(self, depth):
        copies = {}
        before = copy.deepcopy(self.records, copies)
        steps, raises = self._steps(self._rng.randint(1, 8), depth + 1), self._rng.random() < 0.6
        if raises:
            self.records = before
            self._references = [copies.get(id(one), one) for one in self._references]
        return "function", steps, raises

    def _reachable_references(self):
        reachable = set()
        for order in self.records.values():
            reachable |= {id(order), id(order.lines), id(order.by_name)}
            for line in (*order.lines, *order.by_name.values()):
                reachable |= {id(line), id(line.tags)}
        return [place for place, one in enumerate(self._references) if id(one) in reachable]

    def _table_step(self):
        number, draw = self._rng.choice(IDS), self._rng.random()
        if draw < 0.5:
            self._references.append(self.records.get(number))
            return self._rng.choice(["get", "first"]), number
        if draw < 0.6:
            self.records.pop(number, None)
            return "delete", number
        if number in self.records and draw < 0.9:
            self.records[number] = copy.copy(self.records[number])
            self._references.append(self.records[number])
            return "put a copy", number
        order = self.new_order(number)
        self.records[number] = copy.deepcopy(order)
        self._references.append(self.records[number])
        return "put new", order

    def _object_step(self, target):
        rng, value = self._rng, self._references[target]
        if isinstance(value, self._order | self._line):
            parts = ["lines", "by_name"] if isinstance(value, self._order) else ["tags"]
            steps = [("attribute", target, name) for name in parts * 2]
            steps += [("count", target), ("assign", target, "price", rng.choice(_PRICES))]
            steps += [("assign", target, "lines", [self._new_line()])] * isinstance(value, self._order)
            steps += [("assign", target, "plan", rng.choice([1, True, [2]]))] * isinstance(value, OpenOrder | OpenLine)
        elif isinstance(value, dict):
            steps = [("call", target, "__setitem__", rng.choice("abc"), self._new_line())]
            steps += [step for name in value for step in (("item", target, name), ("call", target, "pop", name))]
        elif any(value is order.lines for order in self.records.values()):
            steps = [("call", target, "insert", rng.randint(0, 3), self._new_line()), ("call", target, "reverse")]
            steps += [("item", target, place) for place in range(len(value))]
            steps += [("call", target, "pop", 0)] * bool(value)
        else:
            method = "add" if isinstance(value, set) else "append"
            steps = [("call", target, method, rng.choice("xyz"))] * 3 + [("call", target, "clear")]
        return rng.choice(steps)


async def run_steps(steps, references, table, transact):
    """Run a program on a real table."""
    for step in steps:
        match step:
            case "put", target:
                await table.put(references[target])
            case "get", number:
                references.append(await table.get(number))
            case "first", number:
                references.append(await table.first(id=number))
            case "delete", number:
                await table.delete(number)
            case "put a copy", number:
                references.append(await table.put(copy.copy(await table.get(number))))
            case "put new", order:
                references.append(await table.put(copy.deepcopy(order)))
            case "function", inner, raises:

                async def function(inner=inner, raises=raises):
                    await run_steps(inner, references, table, transact)
                    if raises:
                        raise Refused

                try:
                    await transact(function)
                except Refused:
                    assert raises
            case _:
                change(step, references)
