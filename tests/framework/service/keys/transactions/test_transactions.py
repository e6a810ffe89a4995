"""With `atomic=True`, a write and the functions that it awaits are applied together, or not at all."""

import asyncio
import contextlib
import secrets
import sqlite3
from functools import partial
from types import SimpleNamespace

import httpx2
import pytest
from fastapi import HTTPException
from starlette.background import BackgroundTask
from starlette.responses import Response

import synod
from framework.service.keys.transactions.transactions_world import Node, bump, running
from framework.state.state_databases import server, url  # noqa: F401 -- fixtures
from framework.state.state_world import problem, shop
from synod.base import hook
from synod.framework.service.keys.transactions import _savepoint
from synod.framework.service.routes import Keyed
from synod.framework.state.commit import StoredEntry

pytestmark = pytest.mark.usefixtures("synod_cell")


@pytest.fixture(params=["cell", pytest.param("postgres", marks=[pytest.mark.requires("postgres"), pytest.mark.slow])])
def state(request):
    return request.param == "cell" or request.getfixturevalue("url")


async def transfer(to, node):
    bump()
    await asyncio.sleep(0)
    with contextlib.suppress(Exception):  # a restart must get past this
        await node.add(to)


@pytest.mark.parametrize("option", ["atomic", "pipelined", "middleware"])
async def test_opposing_transfers_all_succeed(state, option):
    async with running(state=state, **{option: True}) as world:
        a, b = world.key_at(0, "a"), world.key_at(1, "b")
        plans = [(a, partial(transfer, b)), (b, partial(transfer, a))]
        posts = [
            world.post(*plan, how, secrets.token_hex() * (n % 2), b"x" * 50_000 * n)
            for n in range(3)
            for how in ("async", "def")
            for plan in plans
        ]
        calls = [*map(world.first.add, (a, b) * 4), *(world.first.do(key, world.plan(plan)) for key, plan in plans)]
        responses, _ = await asyncio.gather(asyncio.gather(*posts), asyncio.gather(*calls))
        assert {response.status_code for response in responses} == {200}
        assert await world.values([a, b]) == [18, 18]


@pytest.mark.parametrize("swallows", [False, True])
async def test_a_busy_lower_key_restarts_the_handler_once_and_frees_its_own_key(swallows, monkeypatch):
    restarted, attempts, measured = asyncio.Event(), [], []

    async def handler(node):
        attempts.append(bump())
        with contextlib.suppress(BaseException if swallows else ()):
            await node.add("a")
        return len(attempts)

    def measure(name, value, attributes):
        if name == "transaction.restarts":
            measured.append(attributes)
            restarted.set()

    async with running() as world:
        with monkeypatch.context() as patch:
            patch.setattr(hook, "sink", SimpleNamespace(measure=measure))
            async with world.holding("a"):
                request = asyncio.create_task(world.post("b", handler))
                await asyncio.wait_for(restarted.wait(), 10)
                assert await world.first.add("b", 10) == 10
            assert (await request).json() == 2
        assert (attempts, await world.values("ab")) == ([1, 11], [1, 11])
        assert measured == [{"service": "bank", "reason": "contention"}]


async def test_calls_see_earlier_changes_and_a_failed_call_loses_only_its_own(state):
    async def fails(node):
        bump(100), await node.add("c", 100), node.add.send("e", 100)
        raise KeyError

    async def nests(node):
        bump(), await node.add("c"), node.add.send("e")
        return await node.app.state_of("/k/b")

    async def handler(node):
        seen = await asyncio.gather(node.add("b"), node.add("b"), node.add("c"))
        with pytest.raises(KeyError):
            await node.do("b", world.plan(fails))
        return seen, await node.do("b", world.plan(nests)), await node.app.state_of("/k/c")

    async with running(state=state) as world:
        for _ in range(2):
            assert (await world.post(None, handler, once="one")).json() == [[1, 2, 1], {"n": 3}, {"n": 2}]
        await world.first.app.run_calls()
        assert await world.values("bce") == [3, 2, 1]


@pytest.mark.parametrize(("error", "status"), [(HTTPException(402), 402), (KeyError(), 500)])
@pytest.mark.parametrize("own", ["a", None])
async def test_a_rollback_discards_everything_and_stops_leftover_tasks(error, status, own):
    ended, leftovers = asyncio.Event(), []

    async def fails(_):
        raise error

    async def late(node):
        await ended.wait()
        await node.add("e")

    async def handler(node):
        if own:
            bump()
        leftovers.append(asyncio.create_task(late(node)))
        await asyncio.gather(node.add("b"), node.do("c", world.plan(fails)), node.add("d"))

    async with running() as world:
        assert (await world.post(own, handler, once="one")).status_code == status
        ended.set()
        with pytest.raises(synod.NotApplied, match="rejected"):
            await leftovers[0]
        assert [await world.first.add(key) for key in "abcde"] == [1] * 5


async def test_a_save_after_the_rollback_fails():
    async def handler(node):
        bump(), await node.add("b")
        return Response(status_code=402, background=BackgroundTask(synod.current_run().save))

    async with running() as world:
        a = world.key_at(0, "a")
        assert (await world.post(a, handler)).status_code == 402
        assert await world.values([a, "b"]) == [0, 0]


async def test_save_commits_everything_so_far_and_a_background_task_commits_alone(state):
    async def adds(node):
        await node.add("b")

    async def saves(node):
        await node.add("c"), await synod.current_run().save(), await node.add("c")
        raise HTTPException(403)

    async with running(state=state) as world:
        a = world.key_at(0, "a")
        assert (await world.post(a, adds, "background")).status_code == 200
        assert [(await world.post(a, saves, once="one")).status_code for _ in range(2)] == [403, 403]
        assert await world.values("bc") == [2, 1]


@pytest.mark.parametrize("pipelined", [False, True])
async def test_stored_calls_are_transactions(state, pipelined):
    async def handler(node):
        for own, other in ("ab", "ba") * 6:
            node.do.send(own, world.plan(partial(transfer, other)))

    async with running(state=state, pipelined=pipelined) as world:
        await world.post("c", handler)
        await world.first.app.run_calls()
        assert await world.values("ab") == [12, 12]


async def test_each_limit_is_named_and_saves_nothing(state):
    async def fill(_):
        synod.state().update(n=1, text="x" * 64_000)

    async def sends(node):
        for _ in range(51):
            node.add.send_after(1000, "z")

    async def small(_):
        bump()

    def on_keys(count, plan):
        async def handler(node):
            bump()
            await asyncio.gather(*(node.do(f"x{n:02}", world.plan(plan)) for n in range(count)), return_exceptions=True)

        return world.post("a", handler)

    async with running(state=state) as world:
        for count, plan, limit in [(9, fill, "524,288 bytes"), (32, small, "32 keys"), (2, sends, "100 calls")]:
            response = await on_keys(count, plan)
            assert (problem(response), limit in response.text) == ((500, "no"), True)
        assert problem(await world.post("a", lambda node: node.add("a"))) == (409, "no")
        assert problem(await world.post("a", lambda node: node.add("b" * 2000))) == (414, "no")
        assert await world.values(["a", "x00"]) == [0, 0]
        assert [(await on_keys(*most)).status_code for most in [(31, small), (8, fill)]] == [200, 200]


async def test_an_argument_that_forms_no_key_is_the_error_of_the_client():
    async def pay(to, node):
        await node.add("b")
        await node.add(to)

    async def send(node):
        node.add.send("")

    async def save_first(node):
        bump()
        await synod.current_run().save()
        await node.add("")

    async with running() as world:
        for to, status in {"": 404, "\ud800": 404, "é" * 600: 414}.items():
            for key in ("a", None):
                response = await world.post(key, partial(pay, to))
                assert problem(response) == (status, "no")
                assert "add was not called: its argument `k`" in response.text
            with pytest.raises(synod.NotApplied, match="add was not called: its argument `k`"):
                await world.first.add(to)
        assert problem(await world.post("a", send)) == (404, "no")
        assert await world.values(["b"]) == [0]
        for to in ("x/y", "x\n", "\0"):  # these do form keys
            assert (await world.post(None, partial(pay, to))).status_code == 200
        assert problem(await world.post("a", save_first)) == (500, "perhaps")


async def test_the_options_of_a_function_apply_in_a_transaction():
    async def hangs(_):
        bump()
        await asyncio.Event().wait()

    async def handler(node):
        with pytest.raises(synod.NotApplied, match=r"within 0\.05 s"):
            await node.hurry("b", world.plan(hangs))
        with pytest.raises(synod.NotApplied, match="in use"):
            await node.add_if_free("b")
        with pytest.raises(synod.NotApplied, match="took more"):
            await node.hurry("c", world.plan(hangs))
        return bump()

    async with running() as world, world.holding("b"):
        assert (await world.post("a", handler)).json() == 1
        assert problem(await world.post("a", lambda node: node.add_if_free("b"))) == (503, "no")
        assert await world.values("abc") == [1, 0, 0]


async def test_a_joined_function_cannot_commit_alone():
    async def function(_):
        with pytest.raises(synod.UserError, match="joined"):
            await synod.current_run().save()
        with (
            contextlib.closing(sqlite3.connect(":memory:")) as connection,
            pytest.raises(synod.UserError, match="joined"),
            synod.fenced(connection),
        ):
            pass

    async with running() as world:
        assert (await world.post("a", lambda node: node.do("b", world.plan(function)))).status_code == 200


async def test_the_fixture_restarts_each_transaction_once_with_the_same_idempotency_keys(synod_cell):
    seen = []

    async def function(_):
        seen.append((bump(), synod.current_run().idempotency_key))

    async def handler(node):
        await node.do("b", world.plan(function)), await node.do("b", world.plan(function))

    synod_cell.restart_transactions()
    async with running() as world:
        await world.post(None, handler, once="one")
        assert seen[:2] == seen[2:]
        assert len({key for _, key in seen} - {None}) == 2
        local = world.key_at(0, "a")  # a forwarded write would get a key
        await world.post(local, function)
        assert (seen[4:], await world.values([local, "b"])) == ([(1, None)] * 2, [1, 2])


async def test_a_write_through_transport_is_not_repeated_by_a_restart(synod_cell):
    async def handler(node):
        async with httpx2.AsyncClient(transport=synod.Transport(node.app.cell)) as client:
            return (await client.post("http://shop/items/1")).json()

    synod_cell.restart_transactions()
    async with shop(), running() as world:
        assert (await world.post("a", handler)).json() == {"stock": 1}


async def test_a_delayed_attempt_cannot_apply_a_request_that_was_rejected(state):
    async def pay(node):
        if await node.add("b", -1) < 0:
            raise HTTPException(402)

    async with running(state=state) as world:
        assert (await world.post("a", pay, once="one")).status_code == 402
        await world.first.add("b", 5)
        assert [(await world.post("a", pay, once=once)).status_code for once in ("one", "two")] == [402, 200]


async def test_a_handler_does_not_keep_a_pooled_connection_from_the_holder_of_its_key():
    pool, has_key, has_connection = asyncio.Semaphore(), asyncio.Event(), asyncio.Event()

    async def key_first(_):
        has_key.set(), await has_connection.wait()
        async with asyncio.timeout(10), pool:
            bump()

    async def connection_first(node):
        async with pool:
            has_connection.set(), await has_key.wait(), await node.add("b")

    async with running() as world:
        await asyncio.gather(world.post("b", key_first), world.post("a", connection_first))
        assert await world.values("b") == [2]


async def test_a_call_from_a_thread_pool_joins():
    async def handler(node):
        await asyncio.get_running_loop().run_in_executor(None, lambda: asyncio.run(node.add("b")))
        raise HTTPException(402)

    async with running() as world:
        assert ((await world.post("a", handler)).status_code, await world.values("b")) == (402, [0])


async def test_a_read_without_a_hold_neither_waits_nor_blocks_nor_forbids_a_restart(synod_cell):
    attempts = []

    async def handler(node):
        attempts.append(await node.app.state_of("/k/settings", hold=False))
        await node.add("b")
        return await node.app.state_of("/k/b", hold=False)

    async with running() as world:
        await world.first.add("settings")
        async with world.holding("settings"):
            synod_cell.restart_transactions()
            assert (await world.post("a", handler)).json() == {}
        assert (attempts, await world.values("b")) == ([{"n": 1}] * 2, [1])


async def test_a_read_of_a_busy_key_names_the_cure(monkeypatch):
    monkeypatch.setattr(_savepoint, "_READING", Keyed("", "wait", 0.05))
    async with running() as world, world.holding("settings"):
        response = await world.post("a", lambda node: node.app.state_of("/k/settings"))
    assert problem(response) == (503, "no")
    assert "hold=False" in response.text


async def with_late_commit(world, monkeypatch, handler, meanwhile):
    """Hold a commit back, break the link to the lender, and let the lender continue before the commit arrives."""
    held, resume = asyncio.Event(), asyncio.Event()

    def delayed(method):
        async def wait_first(*args, **options):
            if options.get("borrowed") or method.__name__ == "validate":
                held.set()
                await resume.wait()
            await method(*args, **options)

        return wait_first

    for method in (StoredEntry.save, StoredEntry.validate):
        monkeypatch.setattr(StoredEntry, method.__name__, delayed(method))
    response = asyncio.create_task(world.post(world.key_at(0, "a"), handler))
    await asyncio.wait_for(held.wait(), 10)
    for link in list(world.first.app._instance.links.writable.values()):
        link.close("the test broke it")
    await meanwhile()
    resume.set()
    return await response


async def test_a_late_commit_does_not_overwrite_a_recreated_key(state, monkeypatch):
    async def clear(_):
        synod.state().clear()

    async def recreate():
        await world.first.do(b, world.plan(clear)), await world.first.add(b, 50)

    async with running(state=state) as world:
        b = world.key_at(1, "b")
        await world.first.add(b, 5)
        response = await with_late_commit(world, monkeypatch, lambda node: node.add(b), recreate)
        assert [response.json()] == await world.values([b]) == [51]


@pytest.mark.parametrize("outcome", ["writes", "reads", "rejects"])
async def test_no_response_rests_on_an_outdated_read(state, monkeypatch, outcome):
    async def handler(node):
        n = (await node.app.state_of(f"/k/{b}")).get("n", 0)
        if outcome == "rejects" and not n:
            raise HTTPException(402)
        return bump(n) if outcome == "writes" else n

    async with running(state=state) as world:
        b = world.key_at(1, "b")
        assert (await with_late_commit(world, monkeypatch, handler, partial(world.first.add, b, 50))).json() == 50


async def test_a_transfer_survives_the_shutdown_of_its_lender(state):
    borrowed, moved = asyncio.Event(), asyncio.Event()

    async def handler(node):
        bump(), await node.add(b), borrowed.set(), await moved.wait()

    async with running(state=state) as world:
        a, b = world.key_at(0, "a"), world.key_at(1, "b")
        response = asyncio.create_task(world.post(a, handler))
        await borrowed.wait()
        await world.nodes[1].app.begin_to_leave()
        moved.set()
        await world.nodes[1].app.close()
        assert ((await response).status_code, await world.values([a, b])) == (200, [1, 1])


def test_the_option_needs_state_and_gives_every_write_a_key():
    with pytest.raises(synod.UserError, match="state=True"):
        synod.Service("bank", atomic=True)
    for strict, kind in [(False, "creates"), (True, "unprotected")]:
        routes, _ = Node([], strict=strict).app.route_keys()
        assert [route.kind for route in routes if route.path.startswith("/free")] == [kind]


@pytest.mark.parametrize("pipelined", [False, True])
async def test_a_forwarded_transaction_commits_after_it_has_written_through_transport(state, pipelined):
    """The mark that stops its automatic retry is a separate save of the same key, also when the key exists."""

    async def pay(node):
        bump(), await node.add(borrowed)
        async with httpx2.AsyncClient(transport=synod.Transport(node.app.cell), timeout=None) as http:
            (await http.post(f"http://bank/k/{charged}/async/{world.plan(charge)}")).raise_for_status()

    async def charge(_node):
        bump()

    async with running(state=state, pipelined=pipelined) as world:
        own, borrowed, charged = world.key_at(1, "a"), world.key_at(0, "b"), world.key_at(0, "c")
        responses = await asyncio.gather(*(world.post(own, pay, once=once) for once in (None, "mine", None)))
        assert [response.status_code for response in responses] == [200] * 3
        assert await world.values([own, borrowed, charged]) == [3, 3, 3]
