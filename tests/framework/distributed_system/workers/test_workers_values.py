"""What travels between a caller and a handler: JSON data with bytes anywhere inside, up to 32 MiB, and nothing else."""

import asyncio
import collections
import dataclasses
import datetime as dt
import enum
import gc
import os
import types
import uuid
import weakref

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import synod
from _waiting import wait_until
from framework.distributed_system.system_twins import NODES
from synod import Request
from synod.framework.distributed_system.workers.common._values import decode_value, encode_value

LIMIT = 32 << 20

texts = st.text() | st.text(min_size=1).map(lambda text: text * 1024) | st.sampled_from(["NaN", "Infinity"])
leaves = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False)
values = st.recursive(
    leaves | texts | st.binary(), lambda inner: st.lists(inner) | st.dictionaries(texts, inner), max_leaves=12
)


def after_the_trip(value):
    return decode_value(memoryview(b"".join(encode_value(value, "the value"))))


def nested(depth):
    value = []
    for _ in range(depth - 1):
        value = [value]
    return value


def containing_itself():
    value = {}
    value["self"] = value
    return value


@pytest.fixture(scope="module")
def runs():
    return []


@pytest.fixture(scope="module")
def system(runs):
    def echo(request, _system):
        runs.append((request.type, request.key, request.method, request.path))
        return {"set": {1}, "large": bytes(LIMIT + 1)}[request.method] if request.path == "bad" else request.value

    with synod.DistributedSystem(NODES, join=False, handler=echo) as opened:
        yield opened


@given(values)
def test_a_value_arrives_unchanged(value):
    """The comparison of the texts tells 1 from 1.0 and True."""
    assert repr(after_the_trip(value)) == repr(value)


def test_relatives_of_the_plain_types_arrive_as_those():
    color = enum.StrEnum("Color", {"RED": "red" * 1000})
    value = (bytearray(b"a"), memoryview(b"abcd")[::2], collections.OrderedDict(a=(1, 2)), color.RED, nested(199))
    assert after_the_trip(value) == [b"a", b"ac", {"a": [1, 2]}, "red" * 1000, nested(199)]


def test_bytes_do_not_grow_on_the_wire():
    assert sum(map(len, encode_value({"picture": bytes(1_000_000)}, "the value"))) < 1_000_100


@pytest.mark.parametrize(
    "make",
    [
        lambda: os.urandom(LIMIT),
        lambda: "猫" * (LIMIT // 3),
        lambda: {"picture": os.urandom(LIMIT), "size": 8, "text": {"$base64": "AAAA"}},
        lambda: [b"%d" % number for number in range(100_000)],
    ],
    ids=["bytes", "text", "options", "many"],
)
def test_the_largest_values_travel_both_ways(system, make):
    value = make()
    is_unchanged = system.process_request(Request("write", "k", value)).value == value  # a diff would take minutes
    assert is_unchanged


@pytest.mark.parametrize(
    ("make", "complaint"),
    [
        (lambda: bytes(LIMIT + 1), "has 33,554,433 bytes, and the limit is 33,554,432"),
        (lambda: ["x" * 1000] * 34_000, "and the limit is"),
        (object, "it is of type object"),
        (lambda: {"at": [0, dt.date.min]}, r'\["at"\]\[1\] is of type date'),
        (lambda: [b"", float("nan")], r"\[1\] is nan"),
        (lambda: [float("inf"), "x" * 2000], r"\[0\] is inf"),
        (lambda: {"a": {1: b"x"}}, "has the key 1, which is not a string"),
        (lambda: "\ud800", "surrogates not allowed"),
        (lambda: "\ud800" * 2000, "surrogates not allowed"),
        (lambda: 10**5000, "integer string conversion"),
        (containing_itself, "contains itself"),
        (lambda: nested(201), "more than 200 levels"),
    ],
)
def test_an_invalid_value_runs_nothing(system, runs, make, complaint):
    runs.clear()
    with pytest.raises(synod.UserError, match=complaint):
        system.process_request(Request("write", "k", make()))
    assert system.process_request(Request("write", "k", path="next"))
    assert runs == [("write", "k", None, "next")]


@pytest.mark.parametrize(("method", "complaint"), [("set", "is of type set"), ("large", "and the limit is")])
def test_an_invalid_result_is_the_handlers_failure(system, method, complaint):
    """`UserError` would promise that no handler ran."""
    with pytest.raises(synod.HandlerFailed, match=f"the handler's result .*{complaint}"):
        system.process_request(Request("write", "k", method=method, path="bad"))


async def test_a_result_is_freed_without_the_garbage_collector():
    """A full collection is rare, so a cycle through the handler's task would keep gigabytes of results."""
    tasks = weakref.WeakSet()

    async def handler(_request, _system):
        tasks.add(asyncio.current_task())
        return len(tasks)

    gc.disable()
    try:
        async with synod.AsyncDistributedSystem(["node1"], join=False, handler=handler) as system:
            assert (await system.process_request(Request("write", "k"))).value == 1
            await wait_until(lambda: not tasks)
    finally:
        gc.enable()


@pytest.mark.parametrize("key", ["a/b\n", "猫\udc80", b"\xff", -17, uuid.uuid4(), ""])
def test_a_key_keeps_its_type(system, runs, key):
    system.process_request({"type": "write", "key": key, "method": "blur", "path": "/猫"})
    assert runs[-1] == ("write", key, "blur", "/猫")


def test_the_limit_of_a_key_counts_characters(system, runs):
    key = "猫" * 65_536
    assert system.process_request(Request("write", key))
    assert runs[-1][1] == key
    with pytest.raises(synod.UserError, match="65,536 characters"):
        system.process_request(Request("write", key + "s"))


@dataclasses.dataclass(slots=True)
class Deposit:
    type: str
    key: str
    amount: int


class DepositModel(pydantic.BaseModel):
    type: str
    key: str
    amount: int


class SlottedDeposit:
    __slots__ = ("amount", "key", "type")

    def __init__(self, **fields):
        for name, value in fields.items():
            setattr(self, name, value)


DepositTuple = collections.namedtuple("DepositTuple", "type key amount")  # noqa: PYI024 -- as programs write it


@pytest.mark.parametrize("make", [dict, Deposit, DepositModel, SlottedDeposit, DepositTuple, types.SimpleNamespace])
def test_a_field_that_would_vanish_is_refused(system, make):
    with pytest.raises(synod.UserError, match=r"would not get amount\..*into `value`"):
        system.process_request(make(type="write", key="ann", amount=5))


def test_other_objects_with_only_the_known_fields_are_requests(system):
    assert system.process_request(types.SimpleNamespace(type="read", value=5, _cache=1)).value == 5


@pytest.mark.parametrize("fields", [{"body": b"x"}, {"method": 5}, {"path": "x" * 70_000}])
def test_a_body_and_an_unusable_path_are_refused(system, fields):
    with pytest.raises(synod.UserError, match="not applied"):
        system.process_request(Request("read", **fields))
