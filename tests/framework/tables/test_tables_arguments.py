"""A transaction function neither repeats nor drops a change to its arguments, and never undoes that of other code."""

import asyncio
import contextlib
import copy
import itertools
import operator
import random
import weakref
from contextvars import Context
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace
from typing import NamedTuple

import fastapi
import httpx
import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.tables.random_programs import Line, Order, Refused
from framework.tables.shop_world import Shop
from synod.framework.tables.snapshots._reservation import Reservation


@dataclass
class Options:
    count: int = 1
    serial: int = 1


@dataclass(frozen=True)
class Frozen:
    inner: object


class Named(NamedTuple):
    inner: object


IN_FROZEN = (Frozen, lambda outer: outer.inner)
WRAPPERS = [
    IN_FROZEN,
    (lambda inner: [inner], lambda outer: outer[0]),
    (lambda inner: (inner,), lambda outer: outer[0]),
    (lambda inner: {"inner": inner}, lambda outer: outer["inner"]),
    (lambda inner: frozendict(inner=inner), lambda outer: outer["inner"]),
    (lambda inner: MappingProxyType({"inner": inner}), lambda outer: outer["inner"]),
    (lambda inner: {"inner": inner}.values(), lambda outer: next(iter(outer))),
    (Named, lambda outer: outer.inner),
    (lambda inner: SimpleNamespace(inner=inner), lambda outer: outer.inner),
]
HOLDERS = [{"count": 1, "serial": 1}, SimpleNamespace(count=1, serial=1), Options(), Line(count=1, serial=1)]


def members(holder):
    return holder if isinstance(holder, dict) else vars(holder)


def increment(holder, name):
    if isinstance(holder, dict):
        holder[name] += 1
    else:
        setattr(holder, name, getattr(holder, name) + 1)


async def elsewhere(function, *arguments):
    async def run():
        function(*arguments)

    await asyncio.create_task(run(), context=Context())


async def run_randomly(rng, shop, holder, *, is_changed, is_shared, restarts):
    """The function may change `count`, and other code `serial`, in an object that is nested in the argument."""
    wrappers, argument, attempts = rng.choices(WRAPPERS, k=rng.randint(0, 3)), holder, []
    for wrap, _ in wrappers:
        argument = wrap(argument)

    async def function(given):
        for _, unwrap in reversed(wrappers):
            given = unwrap(given)
        if is_changed:
            increment(given, "count")
        if is_shared:
            attempts.append(await elsewhere(increment, holder, "serial"))
        (await shop.table.get(1)).count = members(given)["count"]

    await shop.transact(shop.table.put, Order(id=1))
    # A dict in a dataclass is not copied, and does not show who has changed it.
    is_in_model = any(wrapper is IN_FROZEN for wrapper in wrappers) and isinstance(holder, dict | SimpleNamespace)
    is_refused = is_shared and restarts and (is_in_model or (is_changed and isinstance(holder, Options)))
    with pytest.raises(synod.UserError, match="cannot run again") if is_refused else contextlib.nullcontext():
        await shop.restarted(function, argument, restarts=restarts)
    assert (await shop.table.get(1)).count == (0 if is_refused else 1 + is_changed), argument
    assert members(holder)["count"] == 1 + (is_changed and (is_in_model or not is_refused)), argument
    assert members(holder)["serial"] == 1 + len(attempts), argument


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 6))])
async def test_a_restart_stores_the_same_or_fails_and_undoes_no_change_of_other_code(synod_cell, seed):
    rng, shop = random.Random(seed), Shop(Order)
    async with shop.app.connect():
        for holder, is_changed, is_shared, restarts in itertools.product(HOLDERS, [0, 1], [0, 1], [0, 1 + seed % 2]):
            holder = copy.deepcopy(holder)
            await run_randomly(rng, shop, holder, is_changed=is_changed, is_shared=is_shared, restarts=restarts)


@pytest.mark.parametrize("size", [0, 20_000])
async def test_only_the_winners_dict_and_list_show_a_booking(synod_cell, size):
    shop, barrier = Shop(Order), asyncio.Barrier(3)
    orders = [{**dict.fromkeys(range(size)), "notes": []} for _ in range(3)]

    async def book(order, number):
        if await shop.table.get(1) is None:
            await shop.table.add(Order(id=1, count=number))
            order["is_confirmed"] = True
            order["notes"].append("confirmed")
            await barrier.wait()
        return order

    async with shop.app.connect():
        results = await asyncio.gather(*(shop.transact(book, orders[n], n) for n in range(3)))
        winner = (await shop.table.get(1)).count
    assert [n for n in range(3) if "is_confirmed" in orders[n]] == [winner]
    assert [n for n in range(3) if orders[n]["notes"]] == [winner]
    assert all(map(operator.is_, results, orders, strict=True))


async def test_a_large_argument_does_not_hide_the_contents_of_a_small_one(synod_cell):
    shop, prices, order = Shop(Order), [{"cents": cents} for cents in range(12_000)], {"notes": []}

    async def book(_prices, order):
        await shop.table.put(Order(id=1))
        order["notes"].append("confirmed")

    synod_cell.restart_transactions()
    async with shop.app.connect():
        await shop.transact(book, prices, order)
    assert order == {"notes": ["confirmed"]}


async def test_calls_that_share_a_counter_a_queue_and_a_log_lose_no_change(synod_cell):
    shop, counts, queue, log = Shop(Order), {"done": 0}, [*range(20)], []

    async def work(counts, queue, log):
        log.append(number := queue.pop())
        await shop.table.add(Order(id=number))
        counts["done"] += 1

    async with shop.app.connect():
        await asyncio.gather(*(shop.transact(work, counts, queue, log) for _ in range(20)))
        assert await shop.table.count() == 20
    assert (counts, queue, sorted(log)) == ({"done": 20}, [], [*range(20)])


async def test_a_key_whose_value_is_an_ellipsis_is_added_and_deleted_like_any_other(synod_cell):
    shop, fields = Shop(Order), {"old": ...}

    async def rename(fields):
        await shop.table.add(Order(id=1))
        fields["new"] = fields.pop("old")

    async with shop.app.connect():
        await shop.transact(rename, fields)
    assert fields == {"new": ...}


async def test_a_released_part_goes_to_the_oldest_call_that_still_waits():
    first, gone, second, third = (Reservation() for _ in range(4))
    await first.take({(0, "count")})
    turns = [asyncio.create_task(one.take({(0, "count")}), eager_start=True) for one in (gone, second, third)]
    turns[0].cancel()
    gone.release()
    first.release()
    await turns[1]
    assert not turns[2].done()
    second.release()
    await turns[2]
    third.release()


async def test_a_key_that_other_code_keeps_changing_saves_nothing(synod_cell):
    shop, shared = Shop(Order), {"count": 0}

    async def function(given):
        await shop.table.add(Order(id=1))
        given["count"] = "own"
        await elsewhere(increment, shared, "count")

    async with shop.app.connect():
        with pytest.raises(synod.UserError, match="keep changing a dict"):
            await shop.transact(function, shared)
        assert await shop.table.count() == 0


async def test_a_commit_that_fails_changes_no_argument(synod_cell):
    shop, result = Shop(Order), {}

    async def function(result):
        (await shop.table.add(Order(id=1))).count = object()
        result["is_sold"] = True

    async with shop.app.connect():
        with pytest.raises(synod.UserError):
            await shop.transact(function, result)
    assert result == {}


async def test_a_change_that_a_lost_attempt_may_have_made_to_an_object_without_a_copy_is_refused(synod_cell):
    class Result(dict):
        pass

    shop, attempts = Shop(Order), itertools.count()

    async def function(result):
        await shop.table.add(Order(id=1))
        if not next(attempts):
            result["is_sold"] = True

    async with shop.app.connect():
        with pytest.raises(synod.UserError, match="a Result among its arguments has changed"):
            await shop.restarted(function, Result(is_sold=False))
        assert await shop.table.count() == 0


async def test_a_field_that_other_code_has_assigned_too_prevents_a_restart(synod_cell):
    shop, order = Shop(Order), Order(id=1)

    async def function(order):
        order.count += 1
        await elsewhere(increment, order, "count")
        await shop.table.add(order)

    async with shop.app.connect():
        with pytest.raises(synod.UserError, match="both it and other code"):
            await shop.restarted(function, order)
        assert (order.count, await shop.table.count()) == (2, 0)


@dataclass(slots=True)
class Booking:
    confirmed: bool = False

    @property
    def status(self):
        return "confirmed" if self.confirmed else "open"

    @status.setter
    def status(self, status):
        self.confirmed = status == "confirmed"


async def test_only_the_winner_of_a_seat_is_confirmed(synod_cell):
    shop, bookings, barrier = Shop(Order), [Booking() for _ in range(3)], asyncio.Barrier(3)

    async def book(given, number):
        if await shop.table.get(1) is None:
            await shop.table.add(Order(id=1, count=number))
            given[number].status = "confirmed"
            await barrier.wait()

    async with shop.app.connect():
        await asyncio.gather(*(shop.transact(book, {n: bookings[n]}, n) for n in range(3)))
        assert [n for n in range(3) if bookings[n].confirmed] == [(await shop.table.get(1)).count]


async def test_a_field_of_a_dataclass_that_other_code_has_assigned_too_is_not_undone(synod_cell):
    shop, shared = Shop(Order), Options()

    async def function(given):
        given.count += 1
        if given is shared:
            await elsewhere(setattr, shared, "count", 7)

    async with shop.app.connect():
        with pytest.raises(synod.UserError, match="cannot run again"):
            await shop.restarted(function, shared)
    assert shared.count == 7


async def test_the_fixture_restarts_a_function_that_assigns_a_field_and_its_argument_is_freed(synod_cell):
    shop, given, seen = Shop(Order), Options(), []

    async def function(given):
        seen.append(given.count)
        given.count += 1

    synod_cell.restart_transactions()
    async with shop.app.connect():
        await shop.transact(function, given)
        assert (seen, given.count) == ([1, 1], 2)
        reference, given = weakref.ref(given), None
        assert reference() is None


class Account(BaseModel):
    name: str
    email: str | None = None
    entries: list[int] = []


class Bank:
    def __init__(self):
        self.api = fastapi.FastAPI()
        self.app = app = synod.Service("bank", self.api)
        self.accounts = accounts = app.table("/accounts/{name}", Account, unique=["email"])

        @app.transaction
        async def transact(function, *arguments):
            return await function(*arguments)

        @app.transaction
        async def charge(account: Account):
            account.entries.append(-5)
            (await accounts.get("bank")).entries.append(5)

        self.transact, self.charge = transact, charge

    @contextlib.asynccontextmanager
    async def running(self):
        async with self.app:
            for name in ("ann", "bank"):
                await self.transact(self.accounts.add, Account(name=name, email=name))
            yield await self.accounts.get("ann")

    async def send(self, function, account):
        async def send():
            function.send(account)

        await self.transact(send)

    async def entries(self):
        return [account.entries for account in await self.accounts.find()]


@pytest.mark.parametrize("caller", ["script", "nested argument", "GET", "POST", "send"])
async def test_a_change_to_a_loaded_argument_saves_nothing(synod_cell, caplog, caller):
    bank, errors = Bank(), []

    async def refused(call):
        with pytest.raises(synod.UserError) as raised:
            await call
        errors.append(str(raised.value))

    @bank.api.get("/")
    async def read():
        await bank.charge(await bank.accounts.get("ann"))

    @bank.api.post("/")
    async def write():
        await bank.charge(ann)

    async with bank.running() as ann, httpx.AsyncClient(transport=httpx.ASGITransport(bank.app)) as client:
        if caller == "script":
            await refused(bank.charge(ann))
        elif caller == "nested argument":
            await refused(bank.transact(lambda given: bank.charge.__wrapped__(given["all"][0]), {"all": [ann]}))
        elif caller == "send":
            await bank.send(bank.charge, ann)
        else:
            assert (await client.request(caller, "http://bank/")).status_code == 500
        message = "changed Account.entries in an argument" if caller == "send" else "cannot be changed here"
        await wait_until(lambda: message in f"{errors} {caplog.text}")
        assert await bank.entries() == [[], []]


@pytest.mark.parametrize("how", ["put", "put a copy", "repeat", "delete", "taken", "caught"])
async def test_a_function_that_deals_with_its_sent_record_commits(synod_cell, how):
    bank = Bank()

    async def fail(account):
        account.email = "new"
        raise Refused

    @bank.app.transaction
    async def function(account: Account):
        (await bank.accounts.get("bank")).entries.append(5)
        if how == "caught":
            with pytest.raises(Refused):
                await bank.transact(fail, account)
        elif how == "taken":
            account.email = "bank"
            with pytest.raises(synod.Taken):
                await bank.accounts.put(account)
        else:
            account.entries.append(-5)
            if how == "repeat":
                (await bank.accounts.get("ann")).entries.append(-5)
            elif how == "delete":
                await bank.accounts.delete(account)
            else:
                await bank.accounts.put(account if how == "put" else account.model_copy(deep=True))

    synod_cell.restart_transactions()
    async with bank.running() as ann:
        await bank.send(function, ann)
        await bank.app.run_calls()
        others = {"delete": [], "taken": [[]], "caught": [[]]}.get(how, [[-5]])
        assert await bank.entries() == [*others, [5]]


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_other_code_may_change_a_list_in_a_record_that_a_function_only_reads(synod_cell, is_restarted):
    bank, appended = Bank(), []

    async def read(account):
        (await bank.accounts.get("bank")).entries.append(len(account.name))
        appended.append(await elsewhere(ann.entries.append, 1))

    if is_restarted:
        synod_cell.restart_transactions()
    async with bank.running():
        await bank.transact(read, ann := Account(name="ann"))
        assert (len(ann.entries), await bank.entries()) == (len(appended), [[], [3]])


async def test_a_change_inside_a_record_that_is_not_saved_is_made_once(synod_cell):
    shop, cart = Shop(Order), Order(id=1, lines=[Line(serial=1), Line(serial=2)], by_name={"a": Line(serial=3)})

    async def take(cart):
        cart.count += 1
        await shop.table.add(Order(id=2, lines=[cart.lines.pop(), cart.by_name.pop("a")]))

    async with shop.app.connect():
        await shop.restarted(take, cart)
        assert (await shop.table.get(2)).lines == [Line(serial=2), Line(serial=3)]
    assert cart == Order(id=1, count=1, lines=[Line(serial=1)])


@pytest.mark.parametrize("is_early", [False, True])
async def test_a_caught_error_excuses_only_the_changes_of_its_own_function(synod_cell, caplog, is_early):
    bank = Bank()

    async def fail(_account):
        raise Refused

    @bank.app.transaction
    async def function(account: Account):
        account.email = "new" if is_early else account.email
        with pytest.raises(Refused):
            await bank.transact(fail, account)
        account.email = "new"
        (await bank.accounts.get("ann")).email = "another"

    async with bank.running() as ann:
        await bank.send(function, ann)
        await wait_until(lambda: "Pass the record's ID" in caplog.text)
        assert (await bank.accounts.get("ann")).email == "ann"
