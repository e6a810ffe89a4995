"""A `None` deletes a value only if the program means it."""

from __future__ import annotations

import bisect
import copy
import dataclasses
import pickle
from functools import partial

import pytest
from pydantic import BaseModel

from framework.distributed_system.system_twins import opened
from synod import Request, UserError


class Model(BaseModel):
    type: str = "write"
    key: str = "k"
    value: int | None = None


@dataclasses.dataclass
class OwnRequest:
    type: str
    key: str
    value: object = None


def with_copies(request):
    return [request, copy.copy(request), copy.deepcopy(request), pickle.loads(pickle.dumps(request))]


async def test_a_write_without_a_value_deletes_nothing(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system:
        assert await system.process_request(Request("write", "k")), "there is nothing to lose"
        for request in (*with_copies(Request("write", "k", path="/p")), Model()):
            await system.write("k", 0)
            with pytest.raises(UserError, match=r"would delete the key 'k'.*system\.delete"):
                await system.process_request(request)
            async with system.lock("k"):
                with pytest.raises(UserError, match="would delete"):
                    await system.process_request(request)
            assert await system.read("k") == 0


def test_a_copy_of_a_request_without_a_value_has_its_fields():
    request = Request("write", "k", method="POST", path="/p")
    assert with_copies(request) == [request] * 4


async def test_an_explicit_none_deletes(twin, local_hosts, unique, caplog):
    async with opened(twin, local_hosts, namespace=unique) as system:
        for request in (*with_copies(Request("write", "k", None)), Model(value=None)):
            await system.write("k", 0)
            assert await system.process_request(request)
            assert await system.read("k") is None
    assert "deletes" not in caplog.text


async def test_a_class_that_cannot_tell_its_default_from_none_deletes_with_a_warning(twin, local_hosts, unique, caplog):
    async with opened(twin, local_hosts, namespace=unique) as system:
        await system.write("k", 0)
        assert await system.process_request(OwnRequest("write", "k", None))
        assert await system.read("k") is None
    assert "also the default of OwnRequest" in caplog.text


def reassign(value, other):
    value = value.remove(2)
    return value, other


def extend_by(items, value, other):
    return value.extend(items), other


def add_without_return(value):
    value.append(3)


ACCIDENTS = {
    "append": ([1, 2], lambda value, other: (value.append(3), other + 1)),
    "append beside a deletion": ([1, 2], lambda value, other: (value.append(other), None)),
    "append to the default": (None, lambda value, other: (value.append(3), other + 1)),
    "nested append": ({"items": [1]}, lambda value, other: (value["items"].append(3), other + 1)),
    "update": ({"city": "Oslo"}, lambda value, other: (value.update(city="Rome"), other + 1)),
    "sort that changes nothing": ([1, 2], lambda value, other: (value.sort(key=lambda item: item), other + 1)),
    "branch": ([1, 2], lambda value, other: (value.reverse() if value else value, other + 1)),
    "assignment": ([1, 2], reassign),
    "partial": ([1, 2], partial(extend_by, [])),
    "helper": ([1, 2], lambda value, other: (add_without_return(value), other + 1)),
    "library": ([1, 2], lambda value, other: (bisect.insort(value, 3), other + 1)),
    "no source": ({"items": [1]}, eval("lambda value, other: (value['items'].append(3), other + 1)")),
}


async def test_an_update_that_would_delete_a_value_by_accident_saves_nothing(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system:
        for name, (value, change) in ACCIDENTS.items():
            await system.write_many({"value": value, "other": 0})
            with pytest.raises(UserError, match=r"updates 'value'.*Nothing was saved"):
                await system.update(["value", "other"], change, default=[])
            assert await system.read(["value", "other"]) == [value, 0], name


def flush(batch, total):
    batch.append(3)
    return (None, sum(batch)) if len(batch) == 3 else (batch, total)


def count_attempt(attempts, other):
    attempts["count"] += 1
    return None, attempts["count"]


def rank(bids, winner):
    bids.sort()
    return None, bids[-1]


def archive(job, done):
    job["steps"].append("done")
    return None, job


def archive_copy(job, done):
    job["steps"].append("done")
    return None, dict(job)


def through_helper(helper):
    return lambda value, other: helper(value, other)


INTENTIONS = {
    "flush": ([1, 2], flush),
    "counter": ({"count": 2}, count_attempt),
    "sort": ([2, 1], rank),
    "pop": ({"email": "ann@example.com", "code": 7}, lambda value, other: (None, value.pop("email"))),
    "append or": ([1, 2], lambda value, other: (None, value.append(3) or len(value))),
    "clear": ([1, 2], lambda value, other: (value.clear(), 1)),
    "a helper sorts": ([2, 1], through_helper(rank)),
    "a helper moves": ({"steps": []}, through_helper(archive)),
    "a helper copies": ({"steps": []}, through_helper(archive_copy)),
    "no source": ([1, 2], eval("lambda value, other: (None, value.pop())")),
}


async def test_an_update_may_change_a_value_and_then_delete_it(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system:
        for name, (value, change) in INTENTIONS.items():
            await system.write_many({"value": value, "other": 0})
            await system.update(["value", "other"], change)
            assert await system.keys() == ["other"], name
