"""A thread pool stays inside the transaction that uses it, wherever that runs. A bare thread loses nothing silently."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import fastapi
import httpx
import pytest

import synod
from framework.state.state_stores import few_shards


@dataclass
class Booking:
    id: int
    notes: list[str] = field(default_factory=list)


def in_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


class Theater:
    """It has one seat, which a rival takes right after the first count."""

    def __init__(self):
        self.api = fastapi.FastAPI()
        self.app = synod.Service("theater", self.api)
        self.table = self.app.table("/bookings/{id}", Booking)
        self.bookings, self._rivals = self.table.blocking, [Booking(2)]

        @self.app.transaction
        def add(booking):
            self.bookings.add(booking)

        self.add = add

    def is_free(self, _=None):
        is_free = not self.bookings.count()
        if self._rivals:
            in_thread(lambda: self.add(self._rivals.pop()))
        return is_free


@pytest.fixture
def theater(synod_cell):
    return Theater()


@pytest.mark.parametrize("place", ["script", "task", "GET"])
async def test_a_commit_checks_what_an_executor_has_read(theater, place):
    @theater.app.transaction
    async def book():
        if await asyncio.get_running_loop().run_in_executor(None, theater.is_free):
            await theater.table.add(Booking(1))

    @theater.api.get("/book")
    async def call():
        await book()

    task = theater.app.task(call)

    @theater.app.transaction
    async def send():
        task.send()

    async with theater.app.connect() if place == "script" else theater.app:
        if place == "script":
            await book()
        elif place == "task":
            await send()
            await theater.app.run_calls()
        else:
            async with httpx.AsyncClient(transport=httpx.ASGITransport(theater.app), base_url="http://t") as http:
                assert (await http.get("/book")).status_code == 200
        assert await theater.table.find() == [Booking(2)]


@pytest.mark.parametrize("way", ["submit", "map", "thread with a context"])
def test_a_commit_checks_what_the_threads_of_a_def_function_have_read(theater, way):
    @theater.app.transaction
    def book():
        if way == "submit":
            results = [pool.submit(theater.is_free).result()]
        elif way == "map":
            results = list(pool.map(theater.is_free, [1]))
        else:
            results, context = [], contextvars.copy_context()
            in_thread(lambda: results.append(context.run(theater.is_free)))
        if results == [True]:
            theater.bookings.add(Booking(1))

    with ThreadPoolExecutor(1) as pool:
        book()
        assert theater.bookings.find() == [Booking(2)]
        with pytest.raises(synod.UserError, match="outside a transaction"):  # the pool's thread has left it
            pool.submit(theater.bookings.delete, 2).result()


def test_a_rollback_undoes_what_a_pool_has_done(theater):
    @theater.app.transaction
    def book():
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(theater.add, [Booking(1), Booking(2)]))
        raise LookupError

    with pytest.raises(LookupError):
        book()
    assert theater.bookings.find() == []


async def test_a_bare_thread_is_outside_and_is_told_so(theater):
    errors = []

    def annotate():
        for change in (lambda: theater.bookings.add(Booking(2)), lambda: theater.bookings.get(1).notes.append("late")):
            try:
                change()
            except synod.UserError as error:
                errors.append(str(error))

    @theater.app.transaction
    def book():
        in_thread(annotate)

    async with theater.app:
        await asyncio.to_thread(theater.add, Booking(1))
        await asyncio.to_thread(book)
        assert await theater.table.find() == [Booking(1)]
    assert "use a ThreadPoolExecutor" in errors[0]
    assert "cannot be changed here" in errors[1]
