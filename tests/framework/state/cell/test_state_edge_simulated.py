"""Reads at an edge site, in virtual time: an application on a read-only client of an observer, whose link is cut."""

import asyncio
import contextlib
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest

import synod
from _waiting import wait_until
from framework.service.keys.saving.simulated_world import _use_one_bucket
from framework.state.simulated_service import repeatable_writes
from synod.base import SECOND
from synod.formats.state import POSTGRESQL, Layout, Location, WorkerRegistry
from synod.framework.distributed_system.backends import _choice, _edge
from synod.framework.service.instance import _instance
from synod.framework.state.changes import _feed_marks
from synod.framework.state.location import Locator
from synod.service import AsyncDistributedSystem, Request
from synod.sim import Simulation
from tools.sim.site_world import PLAN, SITE, SNAPSHOTS, cut, mend, site, with_site

pytestmark = pytest.mark.slow

CELL, LOCAL = "replica-1:2181,replica-2:2181,replica-3:2181", f"replica-{SITE}:2181"
TEA = "/items/tea"


@dataclass
class Item:
    number: int = 0


@dataclass
class Prices:
    discount: int = 3


def shop(hosts, ttl_s):
    app = synod.Service("shop", cell=hosts, host="127.0.0.1", state=True, atomic=False, state_ttl_s=ttl_s, fenced=True)

    @app.writes(key="/items/{name}")
    async def put(name: str, number: int):
        synod.state()["number"] = number

    return app, put


until = partial(wait_until, every_s=0.1)  # in virtual time


class Site:
    """An instance in the cell, which has stored 1 for `TEA`, and a client at the site."""

    def __init__(self, world, ttl_s):
        self.world, self.ttl_s, self.clock_error_s = world, ttl_s, 0
        self.instance, self.put = shop(CELL, ttl_s)
        self.watched, self.fed = None, {}

    @contextlib.asynccontextmanager
    async def reading(self):
        self.app, _ = shop(LOCAL, self.ttl_s)
        self.view = self.app.view("/items/{name}", Item)
        async with self.app.connect():
            tasks = [asyncio.create_task(self._watch()), asyncio.create_task(self._feed())]
            yield
            for task in tasks:
                task.cancel()

    async def _watch(self):
        while True:
            with contextlib.suppress(synod.Unavailable):
                async for state in self.app.watch(TEA):
                    self.watched = state.get("number")
            await asyncio.sleep(1)

    async def _feed(self):
        async for batch in self.app.changes("/items/"):
            self.fed |= {key: state.get("number") for key, state, _ in batch}

    async def read(self):
        return (await self.app.state_of(TEA)).get("number")

    async def listed(self):
        return {key: item.number for key, item in (await self.view.find()).items}.get(TEA)

    async def shows(self, number, within_s=15):
        """Wait until every kind of read gives this number."""
        for _ in range(2 * within_s):
            scanned = {key: state["number"] async for key, state in self.app.states("/items/")}.get(TEA)
            seen = [await self.read(), await self.listed(), scanned, self.watched, self.fed.get(TEA)]
            if seen == [number] * 5:
                return
            await asyncio.sleep(0.5)
        raise AssertionError(f"expected {number}, got {seen}")

    async def offline_for(self, seconds):
        cut(self.world, told=True)
        await until(lambda: self.client.cell.age > seconds)

    def restart_replica(self):
        site(self.world).kill(power_cut=False)
        site(self.world).start()


def simulate(script, plan=PLAN, ttl_s=None):
    world, ended, connect = with_site(0, plan), [], _instance.connect_or_local
    simulation = Simulation(world)

    async def main():
        async with here.instance:
            await here.put("tea", 1)
            await asyncio.sleep(1)
            await script(here)

    async def guarded():
        try:
            await main()
        except Exception as failure:  # noqa: BLE001 -- raised below
            ended.append(failure)
        ended.append(None)

    def connect_here(hosts, **options):
        return connect(hosts, **{**options, "read_only": hosts == LOCAL})

    async def connect_client(client, connect=_instance.LocalInstance.connect, **options):
        here.client = client
        await connect(client, **options)

    with repeatable_writes(0, [SimpleNamespace(world=simulation)]) as patch:
        _use_one_bucket(patch)
        patch.setattr(_feed_marks, "BUCKETS", ("00",))
        patch.setattr(_instance, "connect_or_local", connect_here)
        patch.setattr(_instance.LocalInstance, "connect", connect_client)
        here = Site(world, ttl_s)
        patch.setattr("time.time", lambda: site(world).wall_ms() / 1000 + here.clock_error_s)
        simulation.process(guarded)
        while not ended:
            assert world.now < 300 * SECOND, "the script hangs"
            world.run(world.now + SECOND)
    if ended[0] is not None:
        raise ended[0]


def test_every_read_works_offline_and_after_an_offline_restart():
    async def script(here):
        async with here.reading():
            await here.shows(1)
            await here.offline_for(8)
            await here.put("tea", 2)
            await here.shows(1)
            here.restart_replica()
            await here.shows(1)
        here.watched, here.fed = None, {}
        async with here.reading():
            await here.shows(1)
            assert here.client.cell.age > 8
            mend(here.world)
            await here.shows(2)

    simulate(script)


def test_a_read_includes_what_the_observer_has_applied():
    """So the site reads its own write, although a view otherwise rests for a second, and the event is still under way."""

    def applied(here):
        return site(here.world).replica.tree.nodes[Layout("shop").key_path(TEA).encode()].data

    async def script(here):
        async with here.reading():
            for number in range(2, 12):
                writing = asyncio.create_task(here.put("tea", number))
                while b'"number":%d' % number not in applied(here):  # noqa: ASYNC110 -- virtual time
                    await asyncio.sleep(0.0001)
                assert await asyncio.gather(here.listed(), here.read()) == [number, number]
                await writing

    simulate(script)


def test_reads_continue_through_a_snapshot_and_are_never_older_than_told():
    async def script(here):
        async with synod.connect(CELL) as cell, synod.Settings(Prices, "/prices", cell=cell) as published:
            local = synod.connect(LOCAL, read_only=True)
            async with here.reading(), synod.Settings(Prices, "/prices", cell=local) as prices:
                await here.shows(1)
                await here.offline_for(6)
                await here.put("tea", 2)
                await published.change({"discount": 2})
                written_at, mark = here.world.now, site(here.world).replica.paxos.chosen_mark
                while any(here.world.machines[id_].store.log_start <= mark for id_ in (1, 2, 3)):
                    await here.put("rice", here.world.now)
                await here.offline_for(15)
                mend(here.world)
                while (age := here.client.cell.age) * SECOND >= here.world.now - written_at:  # noqa: ASYNC110 -- virtual time
                    await asyncio.sleep(0.01)
                assert (prices.now.discount, await here.listed(), await here.read()) == (2, 2, 2), age
                await here.shows(2)

    simulate(script, SNAPSHOTS)


def test_the_age_covers_settings_that_lag():
    """Their task is held up between the event and its read, as by a late reconnect."""

    async def script(here):
        async with synod.connect(CELL) as cell, here.reading():
            prices = synod.Settings(Prices, "/prices", cell=synod.connect(LOCAL, read_only=True))
            async with prices:
                assert prices.now.discount == 3, "the cell has no such settings yet"
                assert await cell.exists("/prices") is None
                with pytest.raises(synod.UserError, match="edge site"):
                    await prices.change({"discount": 9})
                take, resumed = prices._take, asyncio.Event()

                async def take_late(*arguments):
                    await resumed.wait()
                    await take(*arguments)

                prices._take = take_late
                async with synod.Settings(Prices, "/prices", cell=cell) as published:
                    await published.change({"discount": 2})
                await until(lambda: here.client.cell.age > 10)
                resumed.set()
                await until(lambda: here.client.cell.age < 3)
                assert prices.now.discount == 2
                await asyncio.sleep(10)
                assert here.client.cell.age < 3

    simulate(script)


def test_reads_fail_clearly_beyond_the_limit_and_recover():
    async def script(here):
        object.__setattr__(site(here.world).replica.options, "stale_max", 10 * SECOND)
        async with here.reading():
            await here.shows(1)
            cut(here.world, told=True)
            await until(lambda: here.client.cell.state != "connected")
            reads = [here.read, here.listed, lambda: anext(here.app.states("/items/"))]
            for read in reads:
                with pytest.raises(synod.Unavailable, match=r"\d+ s old.*stale_max_s"):
                    await read()
            began = here.world.now
            for read in reads:
                with pytest.raises(synod.Unavailable, match="stale_max_s"):
                    await read()
            assert here.world.now == began, "by now, no read waits"
            await here.put("tea", 2)
            mend(here.world)
            await until(lambda: here.fed[TEA] == here.watched == 2)
            await here.shows(2)

    simulate(script)


def test_a_key_expires_offline():
    async def script(here):
        async with here.reading():
            await here.shows(1)
            await here.offline_for(6)
            await here.shows(1)
            await here.shows(None, within_s=30)

    simulate(script, ttl_s=20)


def test_a_wrong_clock_hides_a_key_only_while_offline():
    async def script(here):
        here.clock_error_s = 1_000
        async with here.reading():
            await here.shows(1)
            await here.offline_for(6)
            here.restart_replica()  # the copies read their keys again
            await here.shows(None)
            mend(here.world)
            await here.shows(1)

    simulate(script, ttl_s=600)


def test_a_read_is_one_request_and_still_notices_a_move():
    async def script(here):
        app, _ = shop(LOCAL, None)
        async with app.connect(), synod.connect(CELL) as cell, synod.connect(LOCAL) as observer:
            await app.state_of(TEA)
            connection, locator = here.client.cell._session, Locator(cell, "shop")
            sent = connection._xid
            assert await app.state_of(TEA) == {"number": 1}
            assert connection._xid == sent + 1

            async def fails(reason):
                await observer.sync()
                with pytest.raises(synod.UserError, match=reason):
                    await app.state_of(TEA)

            await cell.create(locator.command_path)
            await fails("is changing the data")
            await cell.delete(locator.command_path)
            await observer.sync()
            assert await app.state_of(TEA) == {"number": 1}
            await cell.set(locator.path, Location(POSTGRESQL, "db:5432/shop", "1").encode())
            await fails("is in ")

    simulate(script)


def test_a_command_that_begins_during_a_read_fails_the_read():
    async def script(here):
        app, _ = shop(LOCAL, None)
        async with app.connect(), synod.connect(LOCAL) as cell:
            await app.state_of(TEA)
            store = here.client.store.located.store
            read = store.read

            async def read_during_a_move(key):
                await cell.create(Locator(cell, "shop").command_path)
                await cell.delete(store.layout.key_path(key))
                return await read(key)

            store.read = read_during_a_move
            with pytest.raises(synod.UserError, match="is changing the data"):
                await app.state_of(TEA)

    simulate(script)


def test_the_header_has_the_age_of_the_data_when_the_response_starts():
    """The link returns between the read and the response."""

    async def script(here):
        async with here.reading():
            await here.offline_for(10)
            sent = asyncio.Queue()
            respond = here.client.edge.with_age(sent.put)
            await asyncio.sleep(5)
            mend(here.world)
            await until(lambda: here.client.cell.age < 3)
            await respond({"type": "http.response.start"})
            assert float(dict(sent.get_nowait()["headers"])[b"synod-age"]) > 15

    simulate(script)


def test_named_nodes_read_at_a_site(monkeypatch):
    """The system starts offline, and writes once the link is back."""
    monkeypatch.setenv("SYNOD_CELL", LOCAL)
    monkeypatch.setattr(_edge, "connect_or_local", lambda hosts, **more: synod.connect(hosts or LOCAL, **more))
    monkeypatch.setattr(_choice, "is_at_edge", lambda: True)

    async def script(here):
        async with AsyncDistributedSystem(["a", "b"], cell=CELL) as system, here.reading():
            await system.process_request(Request("write", "tea", 1))
            await asyncio.sleep(1)
            await here.offline_for(6)
            await system.process_request(Request("write", "tea", 2))
            assert system.age == 0
        async with AsyncDistributedSystem(["a", "b"]) as system:

            async def read(**options):
                return (await system.process_request(Request("read", "tea"), **options)).value

            assert [await read(), await read(timeout=5)] == [1, 1]
            assert system.age > 6
            assert [await system.read("tea", max_age=600), await system.read(["tea"], max_age=600)] == [1, [1]]
            for key in ("tea", ["tea"]):
                with pytest.raises(synod.TooOld):
                    await system.read(key, max_age=5)
            for attempt in (lambda: system.process_request(Request("write", "tea", 3)), lambda: system.get_lock("a")):
                with pytest.raises(synod.Unavailable, match="can only read"):
                    await attempt()
            mend(here.world)
            await until(lambda: system._connection.backend.store is not None and system.age < 3)
            assert await system.process_request(Request("write", "tea", 4))
            assert [await read(), await system.read("tea", max_age=600), await system.read("tea", max_age=0)] == [4] * 3
            cut(here.world, told=True)
            await until(lambda: system.age > 6)
            with pytest.raises(synod.Unavailable, match="can only read"):
                await system.process_request(Request("write", "tea", 5))
            assert await read() == 4

    simulate(script)


def test_a_system_at_the_site_does_not_store_a_request_for_workers(monkeypatch):
    monkeypatch.setenv("SYNOD_CELL", LOCAL)
    monkeypatch.setattr(_edge, "connect_or_local", lambda hosts, **more: synod.connect(hosts or LOCAL, **more))
    monkeypatch.setattr(_choice, "is_at_edge", lambda: True)

    async def script(_here):
        async with AsyncDistributedSystem(["a", "b"], cell=CELL) as system:
            await system.cell.ensure_path(WorkerRegistry(Layout("system:default").workers).entries)
        await asyncio.sleep(1)  # in virtual time
        async with AsyncDistributedSystem(["a", "b"]) as system:
            with pytest.raises(synod.UserError, match="has had workers"):
                await system.process_request(Request("write", "tea", 1))

    simulate(script)
