"""A `None` deletes a value only if the program means it."""

import asyncio
import bisect
import contextlib
import copy
import dataclasses
import logging
import pickle
import random
from functools import partial

import pytest
from pydantic import BaseModel

from framework.distributed_system.system_twins import opened
from synod import AsyncDistributedSystem, Request, UserError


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


def withdraw(account, amount):
    account["balance"] -= amount


def with_unrelated_none(value, other):
    coupon = None
    return add_without_return(value), coupon


def delete_or_slip(value, other):
    if other is None:
        return None, None
    return withdraw(value, 10), other


def slip_in_variable(value, other):
    result = None
    if value:
        result = withdraw(value, 10)
    return result, other


def slip_in_list(value, other):
    results = [None, other]
    results[0] = withdraw(value, 10)
    return results


def slip_in_handler(value, other):
    try:
        return None, value["missing"]
    except KeyError:
        return withdraw(value, 10), other


def slip_in_handler_variable(value, other):
    result = None
    try:
        other = value["missing"]
    except KeyError:
        result = withdraw(value, 10)
    if other is None:
        other = 0
    return result, other


def slip_in_later_round(value, other):
    result = None
    for is_last in (False, True):
        if is_last:
            return result, other
        result = withdraw(value, 10)
    return value, other


def withdraw_if_covered(account, amount):  # noqa: RET503 -- the slip
    if account["balance"] < amount:
        return account
    account["balance"] -= amount


def debit(balance, amount):
    balance -= amount


def through_helper(helper):
    return lambda value, other: helper(value, other)


ACCIDENTS = {
    "a helper changes a dict": ({"balance": 100}, lambda value, other: (withdraw(value, 10), other + 10)),
    "shuffle": ([*range(50)], lambda value, other: (random.shuffle(value), other + 1)),
    "update without source": ({"x": 1}, eval("lambda value, other: (value.update(y=1), other)")),
    "unrelated None": ([1], with_unrelated_none),
    "None in another branch": ({"balance": 100}, delete_or_slip),
    "None in a variable": ({"balance": 100}, slip_in_variable),
    "None in a list": ({"balance": 100}, slip_in_list),
    "None before an exception": ({"balance": 100}, slip_in_handler),
    "a variable of a handler": ({"balance": 100}, slip_in_handler_variable),
    "a variable of a loop": ({"balance": 100}, slip_in_later_round),
    "a helper changes nothing": ({"balance": 100}, lambda value, other: (withdraw(value, 0), other)),
    "a helper beside a log": ({"balance": 100}, lambda value, other: (withdraw(value, 10), [value])),
    "beside a literal": ({"balance": 100}, lambda value, n: (None, n) if n else (withdraw_if_covered(value, 10), n)),
    "a helper for a number": (100, lambda value, other: (debit(value, 10), other + 10)),
    "append to a copy": ([1], lambda value, other: (list(value).append(2), other)),
    "shuffle of one": ([1], lambda value, other: (random.shuffle(value), other + 1)),
    "a helper slips": ({"balance": 100}, through_helper(delete_or_slip)),
    "an equal value": ([1, 2], lambda value, other: (add_without_return(value), [1, 2, 3])),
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


def checkout(cart, order, fee):
    cart.append(fee)
    return None, {"total": sum(cart)}


def retry_or_drop(job, log):
    job["attempts"] += 1
    if job["attempts"] < 2:
        return dict(job, state="waiting"), log
    if job["attempts"] < 3:
        return {name: job[name] for name in job if name != log}, log
    if job["attempts"] < 4:
        return job.update(state="last") or job, log
    job = None
    return job, "again" if log else "dropped"


def take_first_match(items, found):
    with contextlib.nullcontext():
        for item in items:
            if item > 1:
                items.append((len(items), item))
                return [None, item]
    return items, found


def logged(function):
    def wrapper(*values):
        result = function(*values)
        logging.getLogger(__name__).debug("returned %r", result)
        return result

    return wrapper


class Shop:
    def __call__(self, cart, order):
        return self.close(cart, order)

    def close(self, cart, order):
        return checkout(cart, order, fee=5)


class Cart:
    @staticmethod
    def remove(items, item):
        return [each for each in items if each != item] or None

    @staticmethod
    def update(items):
        items.append(3)
        return None if len(items) == 3 else items


SHOP = Shop()

INTENTIONS = {
    "a helper adds": ([1], lambda cart, order: checkout(cart, order, 5)),
    "partial": ([1], partial(checkout, fee=5)),
    "method": ([1], lambda cart, order: SHOP.close(cart, order)),
    "callable object": ([1], SHOP),
    "decorator": ([2, 1], logged(rank)),
    "branches": ({"attempts": 3}, retry_or_drop),
    "loop": ([1, 2], take_first_match),
    "constants": ([1, 2], lambda value, other: value.append(3) or (None, 1)),
    "unchanged": ({"step": 1}, lambda value, other: (value.get("next"), 1)),
    "moved": ([1, 2], lambda value, other: (Cart.update(value), {"archived": value})),
    "a pure helper named remove": ([1], lambda value, other: (Cart.remove(value, 1), 1)),
    "beside a method named remove": ([1], lambda value, n: (None, 1) if value == [1] else (Cart().remove(value, 1), n)),
    "a number": (5, lambda value, other: ({}.get(value), 1)),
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


async def test_an_async_function_may_delete_through_a_helper(local_hosts, unique):
    async def close(cart, order):
        return checkout(cart, order, await asyncio.sleep(0, 5))

    async def change(cart, order):
        return await close(cart, order)

    async with AsyncDistributedSystem(["node1"], local_hosts, namespace=unique) as system:
        await system.write("cart", [1])
        assert await system.update(["cart", "order"], change) == [None, {"total": 6}]


async def test_the_advised_copy_deletes_where_the_intent_is_unclear(twin, local_hosts, unique):
    def spend(value, other, *, copies):
        if copies:
            value = copy.deepcopy(value)
        code = value.pop("code")
        return value.get("rest"), code

    async with opened(twin, local_hosts, namespace=unique) as system:
        await system.write("value", {"code": 7, "owner": "ann"})
        with pytest.raises(UserError, match=r"copy\.deepcopy"):
            await system.update(["value", "other"], partial(spend, copies=False))
        assert await system.update(["value", "other"], partial(spend, copies=True)) == [None, 7]
