"""In every store, a call is stored with its write or not at all, and is applied once."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio

import pytest

import synod
from framework.service.tasks.calls_world import LATER_S, World
from framework.service_kinds import WithKeys, WithTables, both_kinds
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, in_znodes, options, zookeeper
from framework.state.state_world import intercept_next_commit, once, problem


async def test_a_call_is_stored_with_its_write_and_concurrent_deliveries_run_it_once(options):
    world = World(**options)
    async with world.running() as client:
        await client.post("/k/a?to=b&status=409")
        assert await world.pending() == []
        assert await world.app.cell.exists("/state/calls/clients/has-calls") is None
        for _ in range(2):
            await client.post("/k/a?to=b", headers=once())
        assert await world.app.cell.exists("/state/calls/clients/has-calls")
        [call] = await world.pending()
        await asyncio.gather(*(world.outbox.deliver(call) for _ in range(20)))
        assert (world.runs, await world.applied("b"), await world.pending()) == (["b"], 1, [])


async def test_a_call_that_is_postponed_while_it_runs_is_applied_once(options):
    world = World(**options)
    async with world.running() as client:
        await client.post("/k/a?to=b")
        [call] = await world.pending()
        world.hooks["b"] = lambda: world.outbox.calls.replace(call.name, call.due_at(call.due_ms))
        with pytest.raises(synod.NotApplied):
            await world.outbox.deliver(call)
        await world.app.run_calls(2 * LATER_S)
        assert (world.runs, await world.applied("b"), await world.pending()) == (["b", "b"], 1, [])


async def test_a_failed_attempt_saves_nothing_and_is_retried(options):
    world, ids, records = World(**options), [], []

    async def fail_once():
        ids.append(synod.current_run().idempotency_key)
        records[:] = await world.pending()
        if len(ids) == 1:
            world.count.send("never")
            raise ValueError("no mail server \0\ud800")

    world.hooks["a"] = fail_once
    async with world.running() as client:
        await client.post("/k/a?to=a&delay=0")
        await world.wait_for("a")
        assert (world.runs, await world.applied("a"), await world.pending()) == (["a", "a"], 1, [])
        assert ids == [records[0].id] * 2
        assert records[0].fields()[2:] == (1, "ValueError: no mail server \0\ud800")


@both_kinds
async def test_calls_are_forwarded_and_outlive_their_instance(kind, options):
    first, second = World(kind=kind, **options), World(kind=kind, **options)
    async with first.running() as client, first.outbox.paused():
        for k in "abcdefgh":
            await client.post(f"/k/{k}?to={k}{k}&delay=0")
            await client.post(f"/k/{k}?to={k}{k}")
        first.outbox.stop()
    forwarder = World(kind=kind, weight=0, **options)
    async with second.running(), forwarder.running():
        for k in "abcdefgh":
            await second.wait_for(k + k)
        assert await forwarder.app.run_calls(LATER_S) == 8
        assert (first.runs, forwarder.runs, len(second.runs)) == ([], [], 16)


@in_znodes
@both_kinds
async def test_the_largest_calls_and_states_do_not_overflow_a_batch(kind, options):
    world = World(kind=kind, **options)
    async with world.running() as client:
        responses = await asyncio.gather(*(client.post(f"/k/{n}?to={n}&size=65000") for n in range(14)))
        assert {response.status_code for response in responses} == {200}
        await asyncio.gather(*map(world.outbox.deliver, await world.pending()))
        assert len(world.runs) == 14


@in_znodes
@both_kinds
async def test_stored_calls_can_send_while_requests_are_refused(kind, options):
    world = World(kind=kind, **options)

    async def send_another():
        world.count.send("end")

    world.hooks["chain"] = send_another
    async with world.running() as client:
        await world.outbox.prepare()
        await world.store.quotas.change(world.store.layout.calls, entries_max=10, size_max=1 << 20)
        assert (await client.post("/k/a?to=chain&times=8")).status_code == 200
        assert problem(await client.post("/k/a?to=chain&size=1")) == (507, "no")
        assert await world.items.stored("a") == {}
        assert await world.app.run_calls(LATER_S) == 16
        assert (await client.post("/k/a?to=chain")).status_code == 200


@pytest.mark.parametrize(
    ("kind", "size", "ttl_s"),
    [(WithKeys, 0, None), (WithKeys, 1, None), (WithKeys, 1, 60), (WithTables, 0, None), (WithTables, 1, None)],
)
async def test_a_save_whose_reply_is_lost_does_not_store_its_call_again(synod_cell, kind, size, ttl_s):
    world = World(kind=kind, state_ttl_s=ttl_s)
    async with world.running() as client:
        is_applied, may_fail = asyncio.Event(), asyncio.Event()

        async def lose_reply(commit):
            await commit()
            is_applied.set()
            await may_fail.wait()
            raise synod.OutcomeUnknown("lost")

        intercept_next_commit(world.app.cell, lose_reply)
        request = asyncio.create_task(client.post(f"/k/a?to=b&size={size}"))
        await is_applied.wait()
        [call] = await world.pending()
        assert await world.outbox.calls.replace(call.name, None)  # another instance runs it
        if ttl_s:
            await world.app.cell.delete(world.store.layout.key_path("/k/a"))  # it expires
        may_fail.set()
        assert ((await request).status_code, await world.pending()) == (200, [])


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_a_role_that_cannot_create_the_table_starts_and_is_told_the_cure(synod_cell, url):
    async with World(state=url).running():
        pass
    grant = "GRANT ALL ON ALL TABLES IN SCHEMA public TO plain"
    sql(
        url,
        f"DROP TABLE synod_state_calls CASCADE; CREATE ROLE plain LOGIN; GRANT USAGE ON SCHEMA public TO plain; {grant}",
    )
    world = World(state=url.replace("user=postgres", "user=plain"))
    async with world.running() as client:
        await world.count("b")
        response = await client.post("/k/a?to=b&size=1")
        assert (problem(response), await world.app.state_of("/k/a")) == ((500, "no"), {})
        sql(url, f"{response.json()['detail'].split('`')[-2]}; {grant}")
        await client.post("/k/a?to=b&delay=0")
        await world.wait_for("b", 2)
