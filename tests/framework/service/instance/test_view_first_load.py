"""An instance is ready only once it can serve queries, and a copy that does not load costs the service no write."""

import asyncio
import itertools
from dataclasses import dataclass

import pytest

import synod
from client.client_systems import PATIENCE_S, wait_until
from framework.state.state_world import serving
from synod.formats.services import CopyState, Instance
from synod.framework.directory import read_instances
from synod.framework.http.serving import _supervisor
from synod.framework.service._internal import READY_PATH
from synod.framework.service.hosting import _lifespan
from synod.framework.service.instance import _first_load
from synod.framework.service.instance._instance_views import InstanceViews
from synod.framework.state.changes._feed_marks import Marks
from synod.framework.state.queries import LoadProgress, SqliteViews

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclass
class Record:
    id: int
    name: str = ""


class Shop:
    def __init__(self, *, index=("name",)):
        self.app = app = synod.Service("shop", state=True, atomic=False, session_timeout_ms=20_000)
        self.users = app.table("/users/{id}", Record, index=list(index))
        self.orders = app.table("/orders/{id}", Record)
        self.events = app.table("/events/{id}", Record)

        @app.writes(key="/carts/{id}")
        async def owner(id: int) -> int:  # noqa: A002 -- the key's parameter
            await self.events.put(Record(id))
            return self.number

        self.owner, self.number = owner, next(NUMBERS)


NUMBERS = itertools.count()


class Loads:
    """Holds back the copies that start while `is_held`, and notes what each one is asked to preload."""

    def __init__(self):
        self.is_held = False
        self.gates: list[asyncio.Event] = []
        self.steps = itertools.count()
        self.checks = 0
        self.preloaded: set[str] = set()

    def release(self):
        for gate in self.gates:
            gate.set()

    async def wait_for_checks(self):
        before = self.checks
        await wait_until(lambda: self.checks > before + 3, "checks of the progress")


@pytest.fixture
def loads(monkeypatch):
    loads, run, preload = Loads(), SqliteViews.run, SqliteViews.preload

    async def held(views):
        if loads.is_held:
            loads.gates.append(asyncio.Event())
            await loads.gates[-1].wait()
        await run(views)

    def progress(_views):
        loads.checks += 1
        return LoadProgress(5, 9, "/users/{id}", next(loads.steps))

    def noted(views, specs):
        loads.preloaded |= {spec.shape for spec in specs}
        preload(views, specs)

    monkeypatch.setattr(SqliteViews, "run", held)
    monkeypatch.setattr(SqliteViews, "progress", property(progress))
    monkeypatch.setattr(SqliteViews, "preload", noted)
    monkeypatch.setattr(_first_load, "_STEP_S", 0.01)
    monkeypatch.setattr(_first_load, "UNSUPERVISED_LOAD_S", 3600)
    return loads


@pytest.fixture
def supervise(monkeypatch):
    """Return a function after which instances start under a supervisor. It returns the events that they tell."""

    def start(*, is_port_served):
        supervisor, events = _supervisor.Supervisor(-1, is_port_served=is_port_served), []
        supervisor.tell = lambda event, **details: events.append((event, details))
        monkeypatch.setattr(_first_load, "supervisor", supervisor)
        return events

    return start


def stall(loads, monkeypatch):
    """Make the loads fail and begin again, so their progress changes without getting anywhere."""
    loads.is_held, loads.steps = True, itertools.cycle([1, 2, 0])
    monkeypatch.setattr(_first_load, "STALL_S", 0.05)


async def wait_for_health(client, status):
    async with asyncio.timeout(PATIENCE_S / 4):
        while (await client.get(READY_PATH)).status_code != status:  # noqa: ASYNC110 -- as a load balancer polls
            await asyncio.sleep(0.01)


async def wait_for_entries(cell, condition):
    async with asyncio.timeout(PATIENCE_S / 4), synod.connect(cell.hosts) as client:
        while not condition(await read_instances(client, "/shards/shop")):  # noqa: ASYNC110 -- it polls the cell
            await asyncio.sleep(0.01)


async def test_the_only_instance_serves_writes_while_it_loads_but_is_not_ready(loads):
    shop, loads.is_held = Shop(), True
    async with asyncio.timeout(PATIENCE_S / 4), serving(shop.app) as client:
        assert await shop.owner(1) == shop.number
        response = await client.get(READY_PATH)
        assert (response.status_code, response.text) == (503, "not ready: this instance is loading its tables\n")
        loads.release()
        await wait_for_health(client, 200)
        assert await shop.users.count() == 0


async def test_an_instance_is_not_ready_while_it_loads_again_in_a_new_session(synod_cell, monkeypatch):
    engines, run, read, may_read = [], SqliteViews.run, Marks.read, asyncio.Event()
    monkeypatch.setattr(SqliteViews, "run", lambda views: engines.append(views) or run(views))
    shop = Shop()

    async def held(marks, keys):
        await may_read.wait()
        return await read(marks, keys)

    @shop.app.transaction
    async def add():
        await shop.users.add(Record(1))

    async with serving(shop.app) as client:
        await add()
        assert await shop.users.count() == 1
        await wait_for_health(client, 200)
        monkeypatch.setattr(Marks, "read", held)
        async with synod.connect(synod_cell.hosts, session=engines[0]._cell.session):
            pass  # ends the session of the copy
        await wait_for_health(client, 503)
        assert (await client.get(READY_PATH)).text == "not ready: this instance is loading its tables again\n"
        may_read.set()
        await wait_for_health(client, 200)


async def test_instances_that_start_together_serve_and_share_one_health(loads):
    first, second, loads.is_held = Shop(), Shop(), True
    async with asyncio.timeout(PATIENCE_S / 2), serving(first.app) as client, second.app:
        loads.gates[0].set()
        while "another instance" not in (response := await client.get(READY_PATH)).text:
            assert response.status_code == 503
            await asyncio.sleep(0.01)
        loads.release()
        await wait_for_health(client, 200)


async def test_a_service_whose_copy_never_loads_still_comes_up(loads, monkeypatch, caplog):
    stall(loads, monkeypatch)
    async with serving(Shop().app) as client:
        await wait_for_health(client, 200)
    assert "made no progress for 0.05 s while loading /users/{id}: 5 of 9 records" in caplog.text


async def test_a_further_instance_loads_first_unless_the_others_leave(loads):
    first, second = Shop(), Shop()
    async with serving(first.app) as client:
        await wait_for_health(client, 200)
        loads.is_held = True
        start = asyncio.create_task(second.app.start())
        await loads.wait_for_checks()
        assert not start.done()
    await start
    assert await second.owner(1) == second.number
    await second.app.close()


@pytest.mark.parametrize("is_stalled", [False, True])
async def test_under_another_server_an_instance_starts_unready_and_without_keys(
    loads, monkeypatch, synod_cell, is_stalled
):
    first, second = Shop(), Shop()
    async with asyncio.timeout(PATIENCE_S / 2), serving(first.app) as working:
        await wait_for_health(working, 200)
        loads.is_held = True
        if is_stalled:
            stall(loads, monkeypatch)
        else:
            monkeypatch.setattr(_first_load, "UNSUPERVISED_LOAD_S", 0.05)
        async with serving(second.app) as client:
            assert [(await each.get(READY_PATH)).status_code for each in (working, client)] == [200, 503]
            await wait_for_entries(synod_cell, lambda entries: sorted(each.weight for each in entries) == [0, 1])
            assert {await second.owner(number) for number in range(10)} == {first.number}
            loads.release()
            await wait_for_health(client, 200)
            await wait_for_entries(synod_cell, lambda entries: [each.weight for each in entries] == [1, 1])


async def test_a_replacement_whose_load_stalls_does_not_start(loads, monkeypatch, supervise):
    async with serving(Shop().app) as client:
        await wait_for_health(client, 200)
        stall(loads, monkeypatch)
        events, shop = supervise(is_port_served=True), Shop()
        with pytest.raises(synod.Unavailable, match="no progress"):
            async with asyncio.timeout(PATIENCE_S / 4), shop.app:
                pass
    assert "failed" in dict(events)
    assert sum(details["seconds"] for event, details in events if event == "extend start") > 0


async def test_a_stalled_load_starts_on_a_port_that_nothing_serves(loads, monkeypatch, supervise):
    async with serving(Shop().app) as client:
        await wait_for_health(client, 200)
        stall(loads, monkeypatch)
        events = supervise(is_port_served=False)
        async with Shop().app:
            assert "no progress" in dict(events)["warning"]["text"]


async def test_a_stalled_instance_can_be_replaced_by_another_one(loads, monkeypatch, supervise, synod_cell):
    stall(loads, monkeypatch)
    async with Shop().app:
        await wait_for_entries(synod_cell, lambda entries: entries[0].copy is CopyState.STALLED)
        events = supervise(is_port_served=True)
        async with Shop().app:
            assert "failed" not in dict(events)


async def test_successors_load_the_tables_that_were_queried_and_no_others(loads, synod_cell):
    """The second successor follows one that has had no query of its own."""
    old = Shop(index=())
    await old.app.start()
    assert loads.preloaded == set()
    await old.orders.count()
    for _ in range(2):
        await wait_for_entries(synod_cell, lambda entries: all(each.copied for each in entries))
        new, loads.preloaded = Shop(index=()), set()
        await new.app.start()
        await old.app.close()
        assert loads.preloaded == {"/orders/{}"}
        old = new
    await old.app.close()


async def test_all_tables_are_loaded_beside_an_instance_that_does_not_name_its_own(loads, monkeypatch, synod_cell):
    """That is an instance of a release without tables. The next successor does not inherit the guess."""
    with monkeypatch.context() as patch:
        patch.setattr(InstanceViews, "copied", None)
        await (old := Shop()).app.start()
        await wait_for_entries(synod_cell, lambda entries: entries[0].copy is CopyState.LOADED)
    async with Shop().app:
        await old.app.close()
        assert loads.preloaded == {"/users/{}", "/orders/{}", "/events/{}"}
        loads.preloaded.clear()
        async with Shop().app:
            assert loads.preloaded == {"/users/{}"}


async def test_a_replacement_that_sees_no_other_instance_waits_for_all_tables(loads, supervise):
    """Instances at an edge site have no entries, and the old instance's session may just have expired."""
    supervise(is_port_served=True)
    shop, loads.is_held = Shop(), True
    start = asyncio.create_task(shop.app.start())
    await wait_until(lambda: loads.checks > 3 or start.done(), "checks of the progress")
    assert (start.done(), len(loads.preloaded)) == (False, 3)
    loads.release()
    await start
    await shop.app.close()


async def test_a_call_from_a_task_of_the_lifespan_outwaits_a_long_load(loads, monkeypatch, supervise):
    monkeypatch.setattr(_lifespan, "STARTUP_S", 0.001)
    supervise(is_port_served=True)
    shop, loads.is_held = Shop(), True
    events, replies = asyncio.Queue(), asyncio.Queue()
    events.put_nowait({"type": "lifespan.startup"})
    lifespan = asyncio.create_task(shop.app({"type": "lifespan"}, events.get, replies.put))
    await loads.wait_for_checks()
    call = asyncio.create_task(shop.owner(1))
    await loads.wait_for_checks()
    loads.release()
    await replies.get()
    await asyncio.wait([call])
    events.put_nowait({"type": "lifespan.shutdown"})
    await lifespan
    assert call.result() == shop.number


def test_an_entry_keeps_what_it_says_about_the_copy():
    for entry in (Instance("a", copied=()), Instance("a", copy=CopyState.STALLED, copied=("/x/{}",)), Instance("a")):
        assert Instance.decode("a", entry.encode()) == entry
