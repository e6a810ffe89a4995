"""Processes that share tables in the cell, and what their transactions cost beside each other's writes.

A test module imports the fixtures `town` and `pair`. Copies are updated only by barriers, so they lag as far as they may.
"""

import asyncio
import contextlib
import itertools
from contextvars import Context
from dataclasses import dataclass, replace
from datetime import datetime
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import BaseModel

import synod
from _old_znodes import only_tree
from _waiting import wait_until
from synod.framework.state import Conflict
from synod.framework.state.admin import StateAdmin
from synod.framework.state.cell import CellCommits, _cell_guards
from synod.framework.state.changes import CopyFeed
from synod.framework.state.queries import _view_sqlite
from synod.framework.tables._search import TableSearch
from synod.sim import Plan, run

NAME = "town"
CLIENTS = f"/state/{NAME}/clients"
INDEXES = ("title", ("author", "year"), "tags", "price", "weight", "due", "card")


class Book(BaseModel):
    shelf: str = "a"
    id: int = 1
    title: str = "untitled"
    author: str = "anonymous"
    year: int = 1
    isbn: str | None = None
    tags: list[str] = []
    price: int | float = 7
    weight: Decimal = Decimal(7)
    due: datetime | None = None
    card: UUID | None = None
    pages: int = 0


class Note(BaseModel):
    id: int
    text: str = ""


@dataclass(frozen=True)
class Cost:
    """How often a handler ran, a commit repeated a query, and the cell refused a commit."""

    runs: int = 1
    repeats: int = 0
    refusals: int = 0


UNDISTURBED = Cost()


class Process:
    """A script. `books` has many indexes, `papers` is another table with an index, and `notes` has none."""

    def __init__(self, *, model=Book, index=INDEXES, unique=("isbn",), ttl_s=None, **options):
        self.app = app = synod.Service(NAME, **{"atomic": False} | options)
        self.books = app.table("/books/{shelf}/{id}", model, index=[*index], unique=[*unique], ttl_s=ttl_s)
        self.papers = app.table("/papers/{id}", Note, index=["text"])
        self.notes = app.table("/notes/{id}", Note)
        self.runs, self.znode, self.running = 0, "", contextlib.AsyncExitStack()

        @app.transaction
        async def transact(handler):
            self.runs += 1
            return await handler()

        self._transact = transact

    async def run(self, handler):
        """Run a transaction of its own, even from inside another one."""
        self.runs = 0
        return await asyncio.create_task(self._transact(handler), context=Context())

    async def put(self, *records, table=None):
        async def put():
            for record in records:
                await (table or self.books).put(record)

        await self.run(put)


class Town:
    """The processes of one test.

    Attributes:
        before_write: gets the next plan before it is sent, and returns whether it wants the one after that too.
    """

    def __init__(self, patch, cell, /, **options):
        self.cell, self.admin, self.processes, self._options = cell, StateAdmin(cell, NAME), [], options
        self.repeats = self.refusals = self.barriers = 0
        self.before_write, self.numbers = None, itertools.count(1000)
        write, holds, barrier = CellCommits.write, TableSearch.holds, CopyFeed.barrier

        async def spy_write(backend, plan):
            if (hook := self.before_write) is not None:
                self.before_write = None
                if await hook(plan):
                    self.before_write = hook
            try:
                await write(backend, plan)
            except Conflict:
                self.refusals += 1
                raise

        def spy_holds(search):
            self.repeats += 1
            return holds(search)

        def spy_barrier(*arguments, **options):
            self.barriers += 1
            return barrier(*arguments, **options)

        patch.setattr(CellCommits, "write", spy_write)
        patch.setattr(TableSearch, "holds", spy_holds)
        patch.setattr(CopyFeed, "barrier", spy_barrier)

    def new(self, **options):
        return Process(**self._options, **options)

    async def clients(self):
        return {*await self.cell.children(CLIENTS)} if await self.cell.exists(CLIENTS) else set()

    async def join(self, process=None, *, is_instance=False, **options):
        """Start a process, and let it commit something."""
        process, before = process or self.new(**options), await self.clients()
        self.processes.append(process)
        await process.running.enter_async_context(process.app if is_instance else process.app.connect())
        await process.put(Note(id=next(self.numbers)), table=process.notes)
        [name] = await self.clients() - before
        process.znode = f"{CLIENTS}/{name}"
        return process

    async def leave(self, process):
        await process.running.aclose()

    async def settle(self, writer):
        """Let a writer learn who is there, and make the first commit to its tables, which advances their guards."""
        for _ in range(2):
            await writer.put(Book(shelf="settled", id=next(self.numbers), title="settled", author="settled"))
        await writer.put(Note(id=next(self.numbers), text="settled"), table=writer.papers)

    @contextlib.asynccontextmanager
    async def expired(self, synod_cell, process):
        """Keep a process out of the clients during a block. The session of its copy continues."""
        session_id = (await self.cell.exists(process.znode)).ephemeral_owner
        with pytest.MonkeyPatch.context() as patch:
            located = (await (await process.books._catalog.engine()).context()).located
            join, may_join = located._join, asyncio.Event()

            async def join_later():
                await may_join.wait()
                await join()

            patch.setattr(located, "_join", join_later)
            synod_cell.local.expire(session_id)
            await wait_until(lambda: located.locator.cell.session_id not in (session_id, 0, None), "a new session")
            try:
                yield
            finally:
                may_join.set()
        await located.join()

    async def race(self, reader, query, rival, *, is_late=False):
        """Run a transaction with a query and a write. Return its result and its cost.

        `rival` runs once: after the query, or with `is_late` just before the commit is sent.
        """

        async def late(_plan):
            await rival()

        async def handler():
            result = await query()
            await reader.notes.put(Note(id=next(self.numbers)))
            if reader.runs == 1 and is_late:
                self.before_write = late
            elif reader.runs == 1:
                await rival()
            return result

        await reader.run(query)  # so that the copy has the latest change of the guards
        self.repeats = self.refusals = 0
        return await reader.run(handler), Cost(reader.runs, self.repeats, self.refusals)

    async def cost_of_other_write(self, reader, writer):
        """Return the cost of a query beside a write to another value."""
        other = Book(id=next(self.numbers), title="other")
        return (await self.race(reader, lambda: reader.books.count(title="emma"), lambda: writer.put(other)))[1]

    async def close(self):
        for process in reversed(self.processes):
            await self.leave(process)


@pytest.fixture
async def town(synod_cell, monkeypatch):
    monkeypatch.setattr(_view_sqlite, "_REST_S", 3600.0)
    monkeypatch.setattr(_cell_guards, "_LISTING_S", 0.0)
    async with synod.connect(synod_cell.hosts) as cell, contextlib.AsyncExitStack() as stack:
        town = Town(monkeypatch, cell)
        stack.push_async_callback(town.close)
        yield town


@pytest.fixture
async def pair(town):
    """A reader, and a writer that uses narrow guards."""
    reader, writer = await town.join(), await town.join()
    await town.settle(writer)
    return reader, writer


def simulate(script, *, patience_s=120, seed=0):
    """Run `script(town)` in virtual time, without faults. `town.tree` is the tree of the only replica."""

    async def main(world):
        async with synod.connect(world.hosts) as cell, contextlib.AsyncExitStack() as stack:
            town = Town(patch, cell, cell=world.hosts, session_timeout_ms=40_000)
            town.tree = only_tree(world)
            stack.push_async_callback(town.close)
            try:
                await script(town)
            except Exception as error:  # noqa: BLE001 -- the simulator would start the script again
                errors.append(error)

    errors = []
    with pytest.MonkeyPatch.context() as patch:
        plan = replace(Plan.calm(replicas=1), delay=2_000)
        outcome = run(lambda world: world.process(main, world), seed=seed, plan=plan, seconds=0.1, patience=patience_s)
    if errors:
        raise errors[0]
    assert outcome.violation is None, outcome.violation
