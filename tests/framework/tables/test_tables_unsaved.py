"""A task, a job or a script that ends with a change that nothing saves fails, however late the change is."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextlib
import gc
import itertools
import subprocess
import sys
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

    async def set_aside(self, function, *args):
        """Send a call, and return the message with which it is set aside."""
        await self.transact(lambda: function.send(*args))
        await wait_until(lambda: "was set aside" in self._caplog.text)
        return next(message for message in self._caplog.messages if "was set aside" in message)

    @property
    def warnings(self):
        return [message for message in self._caplog.messages if "was not saved" in message]


def loses_a_change():
    return pytest.raises(synod.UserError, match=r"changed a record of .* was not saved")


@contextlib.asynccontextmanager
async def losing_script(app):
    with loses_a_change():
        async with app:
            yield


@pytest.fixture
def desk(synod_cell, caplog, monkeypatch):
    monkeypatch.setattr(_unsaved, "CHECK_S", 0.01)
    return Desk(caplog)


@pytest.mark.parametrize("kind", ["transaction", "task", "keyed"])
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])
async def test_a_call_that_changes_a_sent_record_is_set_aside_at_once(desk, kind, is_async):
    runs = []

    def escalate(queue: str, batches: list[Batch]):
        runs.append(queue)
        batches[0].by_queue[queue][1].events.append("escalated")

    async def escalate_async(queue: str, batches: list[Batch]):
        escalate(queue, batches)

    declare = desk.app.writes(key="/queues/{queue}") if kind == "keyed" else getattr(desk.app, kind)
    function = declare(escalate_async if is_async else escalate)
    async with desk.app:
        await desk.put(desk.tickets, Ticket(id=2))
        message = await desk.set_aside(function, "new", [Batch(by_queue={"new": [Ticket(id=1), Ticket(id=2)]})])
    assert ("changed a record of /tickets/{id}" if kind == "task" else "changed Ticket.events") in message
    assert runs == ["new"]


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


async def test_a_task_may_change_a_sent_record_and_send_it_on(desk):
    @desk.app.transaction
    async def save(ticket: Ticket):
        await desk.tickets.put(ticket)

    @desk.app.task
    async def close(ticket: Ticket):
        ticket.events.append("closed")
        save.send(ticket)

    async with desk.app:
        await desk.run(close, Ticket(id=1))
        assert await desk.tickets.find() == [Ticket(id=1, events=["closed"])]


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
        if is_saved:
            await desk.run(notify)
            assert (await table.get(1)).events == ["mailed", "saved"]
        else:
            assert "notify changed a record" in await desk.set_aside(notify)
        assert len(kept) == 1


@pytest.mark.parametrize("way", ["copy", "same change", "send", "delete"])
async def test_a_task_may_save_its_change_in_another_way(desk, way):
    @desk.app.transaction
    async def save(ticket: Ticket):
        await desk.tickets.put(ticket)

    @desk.app.transaction
    async def repeat():
        ticket = await desk.tickets.get(1)
        ticket.events, ticket.author = ["mailed"], Person(name="ann")

    @desk.app.transaction
    async def delete():
        await desk.tickets.delete(1)

    @desk.app.task
    async def notify():
        ticket = await desk.tickets.get(1)
        ticket.events.append("mailed")
        if way == "send":
            save.send(ticket)
        elif way == "copy":
            await save(ticket.model_copy(deep=True))
        else:
            await (delete if way == "delete" else repeat)()

    async with desk.app:
        await save(Ticket(id=1))
        await desk.run(notify)
        assert [ticket.events for ticket in await desk.tickets.find()] == ([] if way == "delete" else [["mailed"]])
    assert desk.warnings == []


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])
async def test_a_run_of_a_job_fails(desk, is_async):
    def close():
        desk.tickets.blocking.get(1).events.append("closed")

    async def close_async():
        (await desk.tickets.get(1)).events.append("closed")

    async with desk.app.connect():
        await desk.put(desk.tickets, Ticket(id=1))
    with loses_a_change():
        async with synod.Jobs("desk", synod.once(revision="1", name="close")(close_async if is_async else close)):
            pass


async def test_a_connected_script_fails_at_the_end_of_its_outermost_block(desk):
    async def script(*, is_saved):
        async with desk.app.connect():
            await desk.put(desk.tickets, Ticket(id=1))
            async with desk.app.connect():
                ticket = await desk.tickets.get(1)
                ticket.events.append("mailed")
            if is_saved:
                await desk.put(desk.tickets, ticket)

    await script(is_saved=True)
    with loses_a_change():
        await script(is_saved=False)


BLOCKING_SCRIPT = """
import dataclasses, sys, synod

@dataclasses.dataclass
class Account:
    name: str
    balance: int = 0

app = synod.Service("bank")
accounts = app.table("/accounts/{name}", Account).blocking
save = app.transaction(lambda account: accounts.put(account))
save(Account("ann"))
report = open(sys.argv[1], "w")
report.write("done")
ann = accounts.get("ann")
ann.balance = 5
if sys.argv[2] == "True":
    save(ann)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize("is_saved", [False, True], ids=["lost", "saved"])
def test_a_blocking_script_exits_with_an_error_and_keeps_its_output(tmp_path, is_saved):
    command = [sys.executable, "-W", "ignore", "-c", BLOCKING_SCRIPT, tmp_path / "report", str(is_saved)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "this script changed a record" in done.stderr) == ((0, False) if is_saved else (120, True))
    assert (tmp_path / "report").read_text() == "done"


@pytest.mark.parametrize("is_replaced", [False, True], ids=["loaded list", "assigned list"])
async def test_a_late_change_in_place_is_found_when_the_record_is_dropped(desk, is_replaced):
    """Jobs, WebSockets, background tasks and scripts all depend on this."""
    async with losing_script(desk.app):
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
async def test_a_late_change_to_a_cached_record_is_found_at_the_end(desk, model):
    table = desk.tickets if model is Ticket else desk.slotted
    async with losing_script(desk.app):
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
        assert "export changed a record" in await desk.set_aside(export)
        assert (len(references), len(alive)) == (30, 10)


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
