"""Programs whose transaction function gets a mutable argument, and loses a conflict over the last item in stock.

A row has a name, a factory of the argument, the function's body, other code that shares the argument, and options.
The body gets the argument and the number of items left, and its result is stored.

    def      the function is sync, beside a plain thread     thread   the other code runs in a plain thread
    child    the body runs in a task of the function         pool     the body runs in `asyncio.to_thread`
    put      the function saves its argument                 loaded   the argument comes from a table
    calm     there is no conflict                            late     the other code runs before the body
"""

import csv
import dataclasses
import functools
import io
from types import SimpleNamespace

from pydantic import BaseModel, model_validator


class Stock(BaseModel):
    id: int
    left: int = 1
    note: str = ""


class Order(BaseModel):
    id: int = 0
    total: int = 100
    tax: int = 0
    tags: list[str] = []

    @model_validator(mode="after")
    def derive(self):
        self.tax = self.total // 10
        return self


class Form(BaseModel):  # of no table, like Job
    name: str = "Ann"
    ok: bool = False


@dataclasses.dataclass
class Job:
    price: int = 100
    done: int = 0
    log: list = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class Cart:
    job: Job = dataclasses.field(default_factory=Job)

    def __post_init__(self):
        self.lines, self.by_name = [], {"job": self.job}

    @functools.cached_property
    def total(self):
        return 2 * self.job.price


def assign(holder, name, value):
    if isinstance(holder, dict):
        holder[name] = value
    else:
        setattr(holder, name, value)


def increase(holder, name, by=1):
    value = (holder[name] if isinstance(holder, dict) else getattr(holder, name)) + by
    assign(holder, name, value)
    return value


ROWS = [
    ("reads a dict", lambda: {"a": [1]}, lambda a, left: a["a"], None, ""),
    ("reads a dict, def", lambda: {"a": [1]}, lambda a, left: a["a"], None, "def"),
    ("cure: changes its own copy", lambda: {"n": 1}, lambda a, left: increase(dict(a), "n"), None, ""),
    ("cure: assigns a new list", Order, lambda a, left: assign(a, "tags", [*a.tags, "x"]), None, "put"),
    ("discounts a new record", Order, lambda a, left: increase(a, "total", -10), None, "put"),
    ("discounts a new record, def", Order, lambda a, left: increase(a, "total", -10), None, "put def"),
    ("discounts if in stock", Order, lambda a, left: left and increase(a, "total", -10), None, "put"),
    ("discounts records in a list", lambda: [Order()], lambda a, left: increase(a[0], "total", -10), None, ""),
    ("puts a loaded record", Order, lambda a, left: increase(a, "total", -10), None, "put loaded"),
    ("record that a task assigns", Order, lambda a, left: a.tags, lambda a: increase(a, "total"), ""),
    ("shared job", Job, lambda a, left: a.price, lambda a: increase(a, "done"), ""),
    ("calm: fills a dict", dict, lambda a, left: assign(a, "ok", True), None, "calm"),
    ("calm: shared counter", lambda: {"n": 0}, lambda a, left: increase(a, "n"), lambda a: increase(a, "n"), "calm"),
    ("calm: shared results", list, lambda a, left: a.append(1), lambda a: a.append(2), "calm"),
    ("calm: shared queue", lambda: [1, 2], lambda a, left: a.pop(), list.pop, "calm late"),
    ("calm: sees a stop flag", lambda: {"stop": 0}, lambda a, left: a["stop"], lambda a: increase(a, "stop"), "calm late"),
    ("calm: iterator", lambda: iter([1, 2]), lambda a, left: list(a), None, "calm"),
    ("calm: debits a loaded record", Order, lambda a, left: increase(a, "total", -10), None, "calm loaded"),
    ("calm: appends to a loaded record", Order, lambda a, left: a.tags.append("x"), None, "calm loaded"),
    ("csv reader", lambda: csv.DictReader(io.StringIO("a\n1\n")), lambda a, left: list(a), None, ""),
    ("file", lambda: io.StringIO("a"), lambda a, left: a.read(), None, ""),
    ("booking in a dict", lambda: {"ok": False}, lambda a, left: left and assign(a, "ok", True), None, ""),
    ("booking in a dict, def", lambda: {"ok": False}, lambda a, left: left and assign(a, "ok", True), None, "def"),
    ("booking in a dict, child task", lambda: {"ok": False}, lambda a, left: left and assign(a, "ok", True), None, "child"),
    ("booking in a list", list, lambda a, left: left and a.append("won"), None, ""),
    ("booking in a namespace", lambda: SimpleNamespace(ok=False), lambda a, left: left and assign(a, "ok", True), None, ""),
    ("booking in a model", Form, lambda a, left: left and assign(a, "ok", True), None, ""),
    ("patch with exclude_unset", Form, lambda a, left: (left and assign(a, "ok", True), a.model_dump(exclude_unset=True)), None, ""),
    ("voucher in a dataclass, def", Job, lambda a, left: left and increase(a, "price", -30), None, "def"),
    ("voucher in a dataclass, child task", Job, lambda a, left: left and increase(a, "price", -30), None, "child"),
    ("voucher in a dataclass, to_thread", Job, lambda a, left: left and increase(a, "price", -30), None, "pool"),
    ("shared prices", lambda: {"tea": 3, "cake": 5}, lambda a, left: a["tea"], lambda a: assign(a, "cake", 8), ""),
    ("shared prices, thread", lambda: {"tea": 3, "cake": 5}, lambda a, left: a["tea"], lambda a: assign(a, "cake", 8), "thread"),
    ("shared job, thread", Job, lambda a, left: a.price, lambda a: increase(a, "done"), "def"),
    ("record that a thread assigns", Order, lambda a, left: a.tags, lambda a: increase(a, "total"), "thread"),
    ("task appends to a record", Order, lambda a, left: a.total, lambda a: a.tags.append("x"), ""),
    ("own dict: multiplies", lambda: {"cents": 1}, lambda a, left: increase(a, "cents", 99 * a["cents"]), None, ""),
    ("own dict: lowers", lambda: {"name": "Ann"}, lambda a, left: assign(a, "name", a["name"].lower()), None, ""),
    ("own dict: result", lambda: {"left": None}, lambda a, left: assign(a, "left", left), None, ""),
    ("own dict: pops", lambda: {"id": 1}, lambda a, left: a.pop("id", None), None, ""),
    ("own list: reverses", lambda: [1, 2], lambda a, left: a.reverse(), None, ""),
    ("own list: appends", list, lambda a, left: a.append(1), None, ""),
    ("own dataclass: counts", Job, lambda a, left: increase(a, "done"), None, ""),
    ("own model: lowers", Form, lambda a, left: assign(a, "name", a.name.lower()), None, ""),
    ("own record: pops", lambda: Order(tags=["a", "b"]), lambda a, left: a.tags.pop(), None, ""),
    ("own record: appends, and puts", Order, lambda a, left: a.tags.append("x"), None, "put"),
    ("task appends to a record being put", Order, lambda a, left: 0, lambda a: a.tags.append("x"), "put"),
    ("two keys of a dict", lambda: {"a": 0, "b": 0}, lambda a, left: increase(a, "a"), lambda a: increase(a, "b"), ""),
    ("two fields of a dataclass", Job, lambda a, left: increase(a, "price"), lambda a: increase(a, "done"), ""),
    ("shared counter in a dict", lambda: {"n": 0}, lambda a, left: increase(a, "n"), lambda a: increase(a, "n"), ""),
    ("shared counter in a record", Order, lambda a, left: increase(a, "total", 10), lambda a: increase(a, "total", 10), "put"),
    ("shared count of misses", lambda: {"n": 0}, lambda a, left: left or increase(a, "n"), lambda a: increase(a, "n"), ""),
    ("shared queue of spares", lambda: [1, 2], lambda a, left: left or a.pop(), list.pop, ""),
    ("shared count of misses, dataclass", Job, lambda a, left: left or increase(a, "done"), lambda a: increase(a, "done"), ""),
    ("booking in a set", set, lambda a, left: left and a.add("won"), None, ""),
    ("booking in a nested dict", lambda: ({"a": {"ok": False}},), lambda a, left: left and assign(a[0]["a"], "ok", True), None, ""),
    ("booking in a large dict", lambda: dict.fromkeys(range(20_000)), lambda a, left: left and assign(a, "ok", True), None, ""),
    ("booking in the list of a dataclass", Job, lambda a, left: left and a.log.append("won"), None, ""),
    ("queue with a producer", lambda: [1, 2], lambda a, left: a.pop(0), lambda a: a.append(3), ""),
    ("own dict: new order", lambda: {"a": 1, "b": 2}, lambda a, left: assign(a, "a", a.pop("a")), None, ""),
    ("index beside the fields", Cart, lambda a, left: left and increase(a.job, "price", -30), None, ""),
    ("cached total", Cart, lambda a, left: (increase(a.job, "price", -10 - left), a.total), None, ""),
    ("list beside the fields", Cart, lambda a, left: (a.lines.append(10), increase(a.job, "price", sum(a.lines))), None, ""),
]  # fmt: skip

LIMITS = {
    "puts a loaded record": "refused",
    "calm: debits a loaded record": "refused",
    "calm: appends to a loaded record": "refused",
    "csv reader": "refused",
    "file": "refused",
    "booking in the list of a dataclass": "refused",
    "cached total": "refused",
    "list beside the fields": "refused",
    "two fields of a dataclass": "refused",
    "shared counter in a record": "refused",
    "shared count of misses, dataclass": "refused",
    "record that a thread assigns": "wrong",
    "task appends to a record being put": "wrong",
    "calm: sees a stop flag": "wrong",  # the function sees the dict as it was at the call
}
"""The verdicts of the rows that are not right. "warned" is wrong, with a warning. No row may get a worse verdict."""
