"""A change that nothing saves gets a warning, however late it is, and a change that is saved gets none."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import gc
import itertools
import weakref
from dataclasses import dataclass, field

import fastapi
import pytest
from pydantic import BaseModel, computed_field

import synod
from _waiting import wait_until
from framework.state.state_stores import few_shards
from synod.framework.tables import _unsaved

TICKS = itertools.count()


class Person(BaseModel):
    name: str


class Ticket(BaseModel):
    id: int
    events: list[str] = []
    author: Person | None = None

    @computed_field
    @property
    def age(self) -> int:
        return next(TICKS)


@dataclass(slots=True)
class Slotted:
    id: int
    events: list[str] = field(default_factory=list)


@dataclass
class Line:
    count: int = 0


@dataclass
class Order:
    """Its lines refer back to it."""

    id: int
    lines: list[Line]

    def __post_init__(self):
        for line in self.lines:
            line.order = self


class Batch(BaseModel):
    by_queue: dict[str, list[Ticket]]
    notes: list[str] = []


class Desk:
    def __init__(self, caplog):
        self.api, self._caplog = fastapi.FastAPI(), caplog
        self.app = app = synod.Service("desk", self.api, atomic=False)
        self.tickets = app.table("/tickets/{id}", Ticket)
        self.people = app.table("/people/{name}", Person)
        self.slotted = app.table("/slotted/{id}", Slotted)
        self.orders = app.table("/orders/{id}", Order)

        @app.transaction
        async def transact(function):
            return function()

        @app.transaction
        async def put(table, *records):
            for record in records:
                await table.put(record)

        self.transact, self.put = transact, put

    async def run(self, function, *args):
        await self.transact(lambda: function.send(*args))
        await self.app.run_calls()

    async def age_records(self):
        """Wait until all records have had their first comparison."""
        unsaved = self.app._instance.tables.engine.unsaved
        await wait_until(lambda: not unsaved._recent and not unsaved._due)

    @property
    def warnings(self):
        return [message for message in self._caplog.messages if "was not saved" in message]


@pytest.fixture
def desk(synod_cell, caplog, monkeypatch):
    monkeypatch.setattr(_unsaved, "CHECK_S", 0.01)
    return Desk(caplog)


@pytest.mark.parametrize("kind", ["transaction", "task", "keyed"])
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])
async def test_a_change_to_a_sent_record_is_logged(desk, kind, is_async):
    def escalate(queue: str, batches: list[Batch]):
        batches[0].by_queue[queue][1].events.append("escalated")

    async def escalate_async(queue: str, batches: list[Batch]):
        escalate(queue, batches)

    declare = desk.app.writes(key="/queues/{queue}") if kind == "keyed" else getattr(desk.app, kind)
    function = declare(escalate_async if is_async else escalate)
    async with desk.app:
        await desk.run(function, "new", [Batch(by_queue={"new": [Ticket(id=1), Ticket(id=2)]})])
        [warning] = desk.warnings
        assert "a record of /tickets/{id} was changed by escalate" in warning
        assert "Send the record's ID" in warning


@pytest.mark.parametrize("kind", ["transaction", "task"])
async def test_a_sent_record_that_put_saves_and_other_arguments_are_not_logged(desk, kind):
    @getattr(desk.app, kind)
    async def close(ticket: Ticket, batch: Batch):
        ticket.events.append("closed")
        ticket.author.name = "bob"  # a part of the ticket, although its class has a table
        batch.notes.append("done")
        batch.by_queue["new"].clear()
        await desk.put(desk.tickets, ticket)

    async with desk.app:
        await desk.run(close, Ticket(id=1, author=Person(name="ann")), Batch(by_queue={"new": [Ticket(id=2)]}))
        assert (await desk.tickets.get(1)).events == ["closed"]
    assert desk.warnings == []


async def test_an_attempt_that_fails_before_its_put_is_not_logged(desk):
    failures = [ConnectionError()]

    @desk.app.task
    async def close(ticket: Ticket):
        person = await desk.people.get("ann")
        ticket.events.append("closed")
        person.name = "bob"
        if failures:
            raise failures.pop()
        await desk.put(desk.tickets, ticket)
        await desk.put(desk.people, person)

    async with desk.app:
        await desk.put(desk.people, Person(name="ann"))
        await desk.transact(lambda: close.send(Ticket(id=1)))
        await wait_until(lambda: not failures)
    assert desk.warnings == []


@pytest.mark.parametrize("model", [Ticket, Slotted])
@pytest.mark.parametrize("is_saved", [False, True], ids=["lost", "saved"])
async def test_a_task_is_judged_when_it_returns(desk, model, is_saved):
    table, kept = desk.tickets if model is Ticket else desk.slotted, []

    @desk.app.task
    async def notify():
        kept.append(ticket := await table.get(1))
        await desk.age_records()
        ticket.events.append("mailed")
        if is_saved:
            ticket.events = [*ticket.events, "saved"]
            await asyncio.sleep(0)
            await desk.age_records()
            await desk.put(table, ticket)

    async with desk.app:
        await desk.put(table, model(id=1))
        await desk.run(notify)
        assert ["outside its transaction, in notify" in text for text in desk.warnings] == ([] if is_saved else [True])


@pytest.mark.parametrize("is_replaced", [False, True], ids=["loaded list", "assigned list"])
async def test_a_late_change_in_place_is_logged_when_the_record_is_dropped(desk, is_replaced):
    """Jobs, WebSockets, background tasks and scripts all depend on this."""
    async with desk.app:
        await desk.put(desk.tickets, Ticket(id=1))
        ticket = await desk.tickets.get(1)
        await desk.age_records()
        if is_replaced:
            ticket.events = []
            await asyncio.sleep(0)
            await desk.age_records()
        assert desk.warnings == []
        ticket.events.append("mailed")
        del ticket
        await wait_until(lambda: desk.warnings)


@pytest.mark.parametrize("model", [Ticket, Slotted])
async def test_a_late_change_to_a_cached_record_is_logged_at_the_end(desk, model):
    table = desk.tickets if model is Ticket else desk.slotted
    async with desk.app:
        await desk.put(table, model(id=1))
        ticket = await table.get(1)
        await desk.age_records()
        ticket.events.append("mailed")
    assert len(desk.warnings) == 1


async def test_a_task_that_pages_through_a_table_keeps_no_old_pages(desk):
    references, alive = [], []

    @desk.app.task
    async def export():
        first, after = await desk.tickets.get(0), None
        for _ in range(3):
            page = await desk.tickets.page(limit=10, after=after)
            references.extend(map(weakref.ref, page))
            after = page.next
            await desk.age_records()
        alive.extend(reference().id for reference in references if reference() is not None)
        first.events.append("exported")

    async with desk.app:
        await desk.put(desk.tickets, *(Ticket(id=number) for number in range(30)))
        await desk.run(export)
        assert (len(references), len(alive), len(desk.warnings)) == (30, 10, 1)


async def test_records_that_their_copies_keep_alive_are_bounded(desk, monkeypatch):
    monkeypatch.setattr(_unsaved, "KEPT_BYTES_MAX", 1000)
    async with desk.app:
        await desk.put(desk.orders, *(Order(number, [Line()]) for number in range(30)))
        references = list(map(weakref.ref, await desk.orders.find()))
        await desk.age_records()
        gc.collect()
        assert len(references) == 30
        assert sum(reference() is not None for reference in references) < 5
    assert desk.warnings == []
