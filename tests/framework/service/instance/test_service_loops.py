"""Every background loop of an instance is logged and resumes after an unexpected error, and `stop` ends them all."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextlib
from dataclasses import dataclass

import httpx
import pytest
from fastapi import FastAPI

import synod
from _background_faults import break_all_loops, fail_once, running_loops
from _waiting import wait_until
from framework.state.state_databases import server, url
from synod.client.znodes import _background
from synod.framework.jobs import _scheduler
from synod.framework.service.instance._editor import Editor
from synod.framework.service.instance._instance_tables import InstanceTables
from synod.framework.service.tasks import _outbox
from synod.framework.state.commit._committer import Committer
from synod.service import Registration
from synod.settings import Settings

pytestmark = pytest.mark.usefixtures("synod_cell")

COMMON = {"Outbox._scan_forever", "Shard._keep", "Cache._run", "watch_for_deletion", "plan_for_ever", "Health.run"}
ENDING = {"InstanceTables.check_records", "ReleaseCheck.run", "Lock.acquire"}
"""Tasks that end by themselves soon after the start."""


@dataclass
class User:
    name: str
    email: str = ""
    reminders: int = 0


@pytest.fixture(params=["cell", pytest.param("postgres", marks=[pytest.mark.requires("postgres"), pytest.mark.slow])])
def options(request):
    return {} if request.param == "cell" else {"state": request.getfixturevalue("url")}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(_background, "PAUSE_S_MIN", 0.01)
    monkeypatch.setattr(_background, "FAILURES_PUBLISHED", 100)


class Shop:
    def __init__(self, ttl_s=None, **options):
        api = FastAPI()
        self.app = synod.Service("shop", api, **options)
        self.users = self.app.table("/users/{name}", User, unique=["email"], ttl_s=ttl_s)

        @self.app.transaction
        async def remind(name: str):
            (await self.users.get(name)).reminders += 1

        @api.post("/users/{name}")
        async def add(name: str):
            await self.users.add(User(name, name))
            remind.send_after(0.2, name)

    async def add_and_await_timer(self, name):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://shop") as http:
            assert (await http.post(f"/users/{name}")).status_code == 200
            assert (await http.get("/.synod/ready")).status_code == 200
        await wait_until(lambda: self.users.count(name=name, reminders=1), "the timer")


@pytest.mark.fails_in_background
async def test_every_loop_of_an_instance_is_logged_and_resumes(options, background_failures):
    shop = Shop(**options)
    async with shop.app:
        await shop.add_and_await_timer("ann")
        async with contextlib.aclosing(shop.app.watch("/users/ann")) as changes:
            await anext(changes)
            await wait_until(lambda: ENDING.isdisjoint(running_loops()))
            broken = await break_all_loops(shop.add_and_await_timer("eve"), background_failures)
            assert broken >= COMMON | {"PostgresSignals._poll" if options else "SqliteViews.run"}
            assert len(broken) >= 16
        await shop.add_and_await_timer("bob")
    assert all("injected" in failure for failure in background_failures)
    await wait_until(lambda: not running_loops(), "the end of all loops")


@pytest.mark.fails_in_background
async def test_every_loop_of_jobs_settings_and_registrations_is_logged_and_resumes(background_failures):
    ticks = []

    @synod.every(1, name="tick")
    async def tick():
        ticks.append(1)

    @dataclass(frozen=True)
    class Limits:
        rate: int = 1

    async with (
        synod.connect(session_timeout_ms=60_000) as cell,
        Registration(cell, "shop", "http://127.0.0.1:80"),
        Settings(Limits, "/settings/shop", cell=cell) as settings,
        synod.Jobs("shop", tick),
    ):
        await wait_until(lambda: ticks)
        broken = await break_all_loops(wait_until(lambda: len(ticks) >= 3), background_failures)
        assert broken >= {"Scheduler._plan", "Settings._follow", "SettingsInstance.serve", "_EntryWriter._keep"}

        ticks.clear()
        [entry] = await cell.children("/services/shop")
        await cell.delete(f"/services/shop/{entry}")
        await wait_until(lambda: ticks and cell.children("/services/shop"))
        await settings.editor.change({"rate": 2})
        await wait_until(lambda: settings.now.rate == 2)

        async def has_no_stale_entry():
            return [len(await cell.children(path)) for path in ("/settings/shop/instances", "/jobs/shop/.members")] == [
                1,
                1,
            ]

        await wait_until(has_no_stale_entry)


@pytest.mark.fails_in_background
async def test_a_timer_runs_after_a_failed_scan(options, background_failures, monkeypatch):
    monkeypatch.setattr(_outbox, "_AHEAD_MS", 0)  # so only a scan finds the timer
    monkeypatch.setattr(_outbox, "SCAN_S", 0.1)
    fail_once(monkeypatch, _outbox.Outbox, "_scan")
    shop = Shop(**options)
    async with shop.app:
        [failure] = await wait_until(lambda: background_failures)
        assert failure.startswith("the scan for tasks of shop has failed")
        await shop.add_and_await_timer("ann")


@pytest.mark.parametrize("part", [Editor, InstanceTables])
async def test_a_part_that_fails_to_close_leaves_no_other_open(part, monkeypatch):
    def fail(_self):
        raise RuntimeError("injected")

    monkeypatch.setattr(part, "close", fail)
    async with Shop().app as app:
        instance, cell = app._instance, app.cell
        listeners = instance.listeners
        with pytest.raises(RuntimeError, match="injected"):
            await instance.stop()
        assert cell.is_closed
        assert [listener.is_serving() for listener in listeners] == [False]
        await wait_until(lambda: not running_loops(), "the end of all loops")


async def test_a_new_table_never_had_another_lifetime(options, monkeypatch, caplog):
    """The second instance starts before the checks of the first have run."""
    with monkeypatch.context() as patch:
        patch.setattr(InstanceTables, "check_records", lambda _: asyncio.sleep(0))
        async with Shop(ttl_s=60, **options).app:
            patch.undo()
            async with Shop(ttl_s=60, **options).app as second:
                await second._instance.tables.check_records()
    assert "had the lifetime" not in caplog.text
    async with Shop(ttl_s=90, **options).app:
        await wait_until(lambda: "had the lifetime 60 s, and now have 90 s" in caplog.text)


@synod.every(1, name="idle")
async def idle():
    pass


async def test_jobs_whose_client_is_closed_do_not_block_the_event_loop():
    async with synod.connect() as cell, synod.Jobs("shop", idle, cell=cell):
        await wait_until(lambda: "Membership.follow" in running_loops())
        await cell.close()
        await wait_until(lambda: not {"Membership.follow", "Membership.follow_operators"} & running_loops().keys())


@pytest.mark.fails_in_background
@pytest.mark.parametrize(("owner", "step"), [(_scheduler.Scheduler, "_claim"), (_outbox.Outbox, "_deliver")])
async def test_a_step_that_keeps_failing_is_repeated_and_published(owner, step, monkeypatch):
    monkeypatch.setattr(_background, "FAILURES_PUBLISHED", 3)
    monkeypatch.setattr(_scheduler, "FAILED_S", 0.01)
    monkeypatch.setattr(_outbox, "SCAN_S", 0.01)
    shop = Shop()
    async with shop.app, synod.Jobs("shop", idle):
        with monkeypatch.context() as patch:
            patch.setattr(owner, step, lambda *_: 1 / 0)
            timer = asyncio.create_task(shop.add_and_await_timer("ann"))
            await wait_until(lambda: shop.app.cell.exists("/refusals"))
        await timer


@pytest.mark.fails_in_background
async def test_an_unexpected_error_of_a_commit_is_logged_and_not_sent(monkeypatch, background_failures):
    async with Shop().app as app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as http:
        fail_once(monkeypatch, Committer, "_apply")
        response = await http.post("/users/ann")
    assert response.status_code == 502
    assert "injected" not in response.text
    assert "injected" in background_failures[0]
