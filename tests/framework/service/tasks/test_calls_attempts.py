"""One bad stored call harms nothing else: `def` functions, exits, concurrency, attempts, and calls that are set aside."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import threading

import pytest

import synod
from _waiting import wait_until
from framework.service.tasks.calls_world import LATER_S, World
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options
from synod.formats.state import UNFINISHED_ERROR, AttemptCounts
from synod.framework.service.tasks import _attempts
from synod.framework.shards import KeyBusy, Stalls
from synod.framework.state.admin import retry_call
from synod.service import CallFailed, NodeFailed, NodeRefused

pytestmark = pytest.mark.usefixtures("synod_cell")

in_both_stores = pytest.mark.parametrize("options", ["cell", needing("postgres")], indirect=True)
in_each_mode = pytest.mark.parametrize("mode", [{}, {"atomic": True}, {"pipelined": True}], ids=str)


async def send(world, function, *keys, delay=LATER_S):
    async def hook():
        for key in keys:
            function.send_after(delay, key)

    world.hooks["sender"] = hook
    await world.count("sender")


async def inherited(world, *keys, unfinished):
    """Return calls as a dead owner leaves them."""
    world.outbox.stop()
    await send(world, world.count, *keys)
    for call in await world.pending():
        await world.outbox.calls.replace(call.name, call.due_at(1).with_counts(AttemptCounts(0, unfinished)))
    return sorted(await world.pending(), key=lambda call: call.fields().to)


@in_each_mode
async def test_a_named_def_function_has_state_and_calls_others_from_a_thread(mode, synod_cell):
    world = World(**mode)
    synod_cell.restart_transactions()

    @world.app.writes(key="/k/{k}", name="tasks.old-name", concurrency=1)
    def work(k: str) -> bool:
        synod.state()["n"] = 1
        world.count.send("sent")
        asyncio.run(world.count("awaited"))
        return threading.current_thread() is threading.main_thread()

    async with world.running():
        await send(world, work, "a")
        assert [call.fields().to for call in await world.pending()] == ["tasks.old-name/a"]
        assert await work("b") is False
        await world.app.run_calls(LATER_S)
        assert [await world.applied(k) for k in ("a", "b", "sent", "awaited")] == [1, 1, 2, 2]


@pytest.mark.parametrize("bad", [{"name": ".sent"}, {"name": "a/b"}, {"attempts": 0}, {"concurrency": True}])
def test_invalid_options_are_refused(bad):
    with pytest.raises(synod.UserError, match=f"{next(iter(bad))} must"):
        World().app.writes(key="/k/{k}", **bad)(lambda k: k)


@pytest.mark.parametrize("kind", [BaseException, SystemExit, KeyboardInterrupt, GeneratorExit, StopIteration])
async def test_an_exit_fails_only_its_call(kind):
    world = World(atomic=True)

    @world.app.writes(key="/k/{k}")
    def leave(k):
        raise kind

    world.hooks["joined"] = lambda: leave("a")
    async with world.running():
        await send(world, leave, "a")
        for call in (lambda: leave("a"), lambda: world.count("joined"), lambda: world.app.run_calls(LATER_S)):
            with pytest.raises(CallFailed, match=kind.__name__):
                await call()


@in_each_mode
@in_both_stores
async def test_a_call_that_has_used_its_attempts_waits_for_an_operator(options, mode, caplog):
    world, runs = World(**options, **mode), []

    @world.app.writes(key="/k/{k}", attempts=2)
    async def fail(k):
        runs.append(k)
        raise ValueError("no")

    async with world.running():
        world.outbox.stop()
        await send(world, fail, "a")
        for total in (2, 4):
            with pytest.raises(CallFailed, match="set aside"):
                await world.app.run_calls(LATER_S)
            assert await world.app.run_calls(LATER_S) == 0
            [call] = await world.pending()
            assert (call.is_set_aside, call.fields().error, len(runs)) == (True, "ValueError: no", total)
            assert f"{call.id} to 'fail/a' was set aside" in caplog.text
            await retry_call(world.outbox.calls, call.id)


@in_both_stores
async def test_run_calls_reports_a_call_that_was_set_aside_in_the_background(options):
    """It does so once, and again if an operator's retry has failed too."""
    world = World(**options)

    @world.app.writes(key="/k/{k}", attempts=1)
    async def fail(k):
        raise ValueError("no: never")

    async def is_set_aside():
        return [call.is_set_aside for call in await world.pending()] == [True]

    async with world.running():
        await send(world, fail, "a", delay=0)
        for _ in range(2):
            await wait_until(is_set_aside, "the call to be set aside")
            with pytest.raises(CallFailed, match="fail/a was set aside") as raised:
                await world.app.run_calls()
            assert (raised.value.kind, raised.value.text) == ("ValueError", "no: never")
            assert await world.app.run_calls() == 0
            [call] = await world.pending()
            await retry_call(world.outbox.calls, call.id)
            world.outbox.scan_soon()


@pytest.mark.parametrize("atomic", [False, True])
async def test_a_timeout_uses_an_attempt_and_a_busy_key_does_not(atomic):
    world, gate = World(atomic=atomic), asyncio.Barrier(2)

    @world.app.writes(key="/k/{k}", wait_s=0.01)
    async def hold(k):
        await gate.wait()
        await gate.wait()

    @world.app.writes(key="/k/{k}", wait_s=0.01, attempts=1)
    async def needy(k):
        await hold("busy")

    @world.app.writes(key="/k/{k}", run_s=0.5, attempts=1)
    async def slow(k):
        await asyncio.Event().wait()

    async with world.running():
        world.outbox.stop()
        holder = asyncio.create_task(hold("busy"))
        await gate.wait()
        await send(world, needy, "busy", "free")
        await send(world, slow, "a")
        with pytest.raises(synod.SynodError):
            await world.app.run_calls(LATER_S)
        await gate.wait()
        await holder
        assert [call.fields().to for call in await world.pending() if call.is_set_aside] == ["slow/a"]


async def test_the_status_of_a_node_tells_an_outage_from_a_failure():
    world, kinds = World(), {404: NodeRefused, 429: NodeRefused, 500: NodeFailed, 502: NodeFailed, 503: NodeRefused}

    @world.app.writes(key="/k/{k}", attempts=1)
    async def call_node(k):
        raise kinds[k]("the node has responded with an error", k, None)

    async with world.running():
        world.outbox.stop()
        await send(world, call_node, *kinds)
        with pytest.raises(synod.SynodError):
            await world.app.run_calls(LATER_S)
        set_aside = {call.fields().to for call in await world.pending() if call.is_set_aside}
        assert set_aside == {"call_node/404", "call_node/500"}


@in_each_mode
async def test_only_running_calls_count_toward_the_concurrency(mode):
    world, gate, running, peaks = World(**mode), asyncio.Event(), set(), []

    @world.app.writes(key="/k/{k}", concurrency=2, wait_s=LATER_S)
    async def work(k):
        running.add(k)
        peaks.append(len(running))
        try:
            await world.count("done")
        finally:  # a transaction may restart
            running.remove(k)

    world.hooks["busy"] = gate.wait
    async with world.running():
        holder = asyncio.create_task(world.count("busy"))
        await send(world, work, *["busy"] * 3, delay=0)
        await send(world, work, *"abcdef", delay=0)
        await world.wait_for("done", 6)
        gate.set()
        await holder
        await world.wait_for("done", 9)
    assert max(peaks) == 2


async def test_hanging_calls_do_not_stop_healthy_ones():
    world, gate = World(), asyncio.Event()
    dead = [f"dead{number}" for number in range(40)]
    world.hooks.update(dict.fromkeys(dead, gate.wait))
    async with world.running():
        await send(world, world.count, *dead, delay=0)
        await send(world, world.count, "healthy", delay=0)
        try:
            await world.wait_for("healthy")
        finally:
            gate.set()


@in_each_mode
@in_both_stores
async def test_only_an_inherited_call_is_counted_before_it_runs(options, mode):
    world, seen = World(**options, **mode), []

    async def note():
        seen.extend(call.counts().unfinished for call in await world.pending())

    world.hooks["a"] = note
    async with world.running():
        await send(world, world.count, "a")
        await world.app.run_calls(LATER_S)
        for unfinished in range(3):
            await world.outbox.deliver(*await inherited(world, "a", unfinished=unfinished))
        with pytest.raises(synod.SynodError, match="died"):
            await world.outbox.deliver(*await inherited(world, "a", unfinished=3))
        [call] = await world.pending()
        assert (seen, call.is_set_aside, call.fields()[2:]) == ([0, 1, 2, 3], True, (3, UNFINISHED_ERROR))


async def test_suspects_run_one_at_a_time(monkeypatch):
    monkeypatch.setattr(_attempts, "_SLOT_WAIT_S", 0)
    monkeypatch.setattr(_attempts, "_OVERRUN_CHECK_S", LATER_S)
    world = World()

    async def deliver_bystander():
        with pytest.raises(KeyBusy):
            await world.outbox.deliver(bystander)
        assert bystander in await world.pending()

    world.hooks["a"] = deliver_bystander
    async with world.running():
        first, bystander = await inherited(world, "a", "b", unfinished=1)
        await world.outbox.deliver(first)
        await world.outbox.deliver(bystander)
        assert await world.pending() == []


@in_each_mode
@pytest.mark.parametrize(("long", "short", "runs_beside"), [(1, 1, True), (2, 1, False), (1, 2, False)])
async def test_a_long_suspect_excludes_another_only_in_a_last_attempt(mode, long, short, runs_beside, monkeypatch):
    """Otherwise one long call starves all that a crash has interrupted. But a last attempt must not die of another call."""
    monkeypatch.setattr(_attempts, "_OVERRUN_CHECK_S", 0)
    monkeypatch.setattr(_attempts, "_SLOT_WAIT_S", 0)
    world, is_healthy, gate = World(**mode), asyncio.Event(), asyncio.Event()

    async def run_long():
        for _ in range(10 * _attempts._HEALTHY_CHECKS):  # each turn of the event loop is one check
            await asyncio.sleep(0)
        is_healthy.set()
        await gate.wait()

    world.hooks["a"] = run_long
    async with world.running():
        first, second = await inherited(world, "a", "b", unfinished=long)
        second = second.with_counts(AttemptCounts(0, short))
        await world.outbox.calls.replace(second.name, second)
        delivery = asyncio.create_task(world.outbox.deliver(first))
        try:
            await is_healthy.wait()
            with contextlib.suppress(KeyBusy):
                await world.outbox.deliver(second)
            assert (second not in await world.pending()) == runs_beside
        finally:
            gate.set()
            await delivery
        if not runs_beside:
            await world.outbox.deliver(second)
        assert await world.pending() == []


@in_each_mode
async def test_a_hanging_thread_stops_excluding_other_suspects_at_its_time_limit(mode, monkeypatch):
    monkeypatch.setattr(_attempts, "_OVERRUN_CHECK_S", 0.01)
    world, has_started, gate = World(**mode), threading.Event(), threading.Event()

    @world.app.writes(key="/k/{k}", run_s=0.2)
    def hang(k):
        has_started.set()
        gate.wait()

    async with world.running():
        await send(world, hang, "a")
        bystander, hanging = await inherited(world, "b", unfinished=2)
        delivery = asyncio.create_task(world.outbox.deliver(hanging))
        try:
            assert await asyncio.to_thread(has_started.wait, 30)
            await world.outbox.deliver(bystander)
            assert await world.applied("b") == 1
        finally:
            gate.set()
            await asyncio.gather(delivery, return_exceptions=True)


@pytest.mark.parametrize("has_blocked", [False, True])
async def test_a_lost_key_counts_only_if_the_process_was_blocked(has_blocked, monkeypatch):
    monkeypatch.setattr(Stalls, "has_paused_since", lambda *_: has_blocked)
    world = World()

    async def lose_key():
        synod.current_run().turn.cancel("another instance has the key", is_lost=True)
        await asyncio.Event().wait()

    world.hooks["a"] = lose_key
    async with world.running():
        [call] = await inherited(world, "a", unfinished=2)
        with pytest.raises(synod.SynodError) as failure:
            await world.outbox.deliver(call)
        await world.outbox.postpone(call, failure.value)
        assert [call.counts().unfinished for call in await world.pending()] == [3 if has_blocked else 0]
