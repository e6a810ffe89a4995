"""After a conflict, the store and the caller's argument are as if the function had run once, apart from the listed limits."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import copy
import itertools
import threading
import uuid
from contextvars import Context

import pytest

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.argument_programs import LIMITS, ROWS, Job, Order, Stock
from framework.tables.library_world import in_both


class Store:
    def __init__(self, options):
        self.app = synod.Service("store", **options)
        self.stocks, self.orders = self.app.table("/stocks/{id}", Stock), self.app.table("/orders/{id}", Order)

        @self.app.transaction
        async def save(table, record):
            await table.put(record)

        self.save = save


def shown(argument):
    if isinstance(argument, Order):
        return repr((argument.total, argument.tags))
    return None if " at 0x" in repr(argument) else repr(argument)


class Program:
    def __init__(self, store, number, make, body, other, options):
        self._store, self._id, self._make, self._body, self._options = store, number, make, body, set(options.split())
        self._is_shared, self._other = other is not None, other or (lambda _: None)
        self._argument, self._loop = make(), asyncio.get_running_loop()
        self._name = f"program_{uuid.uuid4().hex}"  # a warning is logged once for each name

    def _serial_outcomes(self):
        """Yield the result, the argument and the saved record that plain Python gives, in either order."""
        for is_first in (False,) if {"calm", "late"} <= self._options else (False, True):
            argument = self._make()
            if not is_first:
                self._other(argument)
            result, saved = repr(self._body(argument, int("calm" in self._options))), shown(argument)
            if is_first:
                self._other(argument)
            for record in (saved, shown(argument)):
                yield result, shown(argument), record if "put" in self._options else None

    async def _rival(self):
        if self._options & {"def", "thread"}:
            thread = threading.Thread(target=self._other, args=[self._argument])
            thread.start()
            thread.join()
        else:
            self._other(self._argument)
        if "calm" not in self._options:
            await self._store.save(self._store.stocks, Stock(id=self._id, left=0))

    def _start_rival(self):
        return Context().run(asyncio.run_coroutine_threadsafe, self._rival(), self._loop)

    async def _call(self):
        store, attempts = self._store, itertools.count()

        async def work(*given):
            return await asyncio.to_thread(self._body, *given) if "pool" in self._options else self._body(*given)

        async def function(given):
            stock, is_first = await store.stocks.get(self._id), not next(attempts)
            if is_first and "late" in self._options:
                await asyncio.wrap_future(self._start_rival())
            body = work(given, stock.left)
            stock.note = repr(await (asyncio.create_task(body) if "child" in self._options else body))
            if "put" in self._options:
                await store.orders.put(given)
            if is_first and "late" not in self._options:
                await asyncio.wrap_future(self._start_rival())

        def sync_function(given):
            stock = store.stocks.blocking.get(self._id)
            stock.note = repr(self._body(given, stock.left))
            if "put" in self._options:
                store.orders.blocking.put(given)
            if not next(attempts):
                self._start_rival().result()

        for each in (function, sync_function):
            each.__name__ = each.__qualname__ = self._name
        if "def" in self._options:
            await asyncio.to_thread(store.app.transaction(sync_function), self._argument)
        else:
            await store.app.transaction(function)(self._argument)

    async def verdict(self, caplog):
        store = self._store
        await store.save(store.stocks, Stock(id=self._id))
        if isinstance(self._argument, Order):
            self._argument.id = self._id
        if "loaded" in self._options:
            await store.save(store.orders, copy.deepcopy(self._argument))
            self._argument = await store.orders.get(self._id)
        try:
            await self._call()
        except synod.UserError:
            return "wrong" if (await store.stocks.get(self._id)).note else "refused"
        argument, stored = shown(self._argument), shown(await store.orders.get(self._id))
        outcome = (await store.stocks.get(self._id)).note, argument, stored if "put" in self._options else None
        is_half_saved = "loaded" in self._options and not self._is_shared and stored != argument
        if outcome in self._serial_outcomes() and not is_half_saved:
            return "right"
        return "warned" if self._name in caplog.text else "wrong"


@in_both
async def test_each_program_keeps_its_verdict(options, caplog):
    store, verdicts = Store(options), {}
    async with store.app.connect():
        for number, (name, *row) in enumerate(ROWS):
            verdicts[name] = await Program(store, number, *row).verdict(caplog)
    assert {name: verdict for name, verdict in verdicts.items() if verdict != "right"} == LIMITS


@in_both
async def test_a_conflict_changes_no_field_under_another_call(options):
    """The first call fills a shared object, and loses its conflict while the second call relies on that object."""
    store, job = Store(options), Job(price=None)
    is_filled, is_sold = asyncio.Event(), asyncio.Event()

    async def first(job):
        if (stock := await store.stocks.get(1)).left:
            job.price, stock.left = 50, 0
            is_filled.set()
            await is_sold.wait()

    @store.app.transaction
    async def second(job):
        assert job.price == 50
        is_sold.set()
        with pytest.raises(synod.UserError, match="a Job among its arguments has changed"):
            await losing
        return job.price

    async with store.app.connect():
        await store.save(store.stocks, Stock(id=1))
        losing = asyncio.create_task(store.app.transaction(first)(job))
        await is_filled.wait()
        await store.save(store.stocks, Stock(id=1, left=0))
        assert await second(job) == 50
