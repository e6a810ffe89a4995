"""Stored calls are created and deleted with the group of their write."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import pytest

import synod
from framework.service.keys.state.pipeline_world import Commits, outcomes
from framework.service.tasks.calls_world import LATER_S, World
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, in_znodes, options, zookeeper
from framework.state.state_world import intercept_next_commit


@pytest.fixture
def commits(synod_cell, monkeypatch):
    return Commits(monkeypatch)


async def test_calls_share_commits_and_a_duplicate_does_not_run(options, commits):
    world = World(pipelined=True, **options)
    async with world.running() as client:
        await commits.hold(*(client.post("/k/a?to=b") for _ in range(3)))
        assert outcomes(await commits.release()) == [200] * 3
        calls = await world.pending()
        await commits.hold(*map(world.outbox.deliver, calls))
        world.outbox.attempts.claims.clear()  # as if these deliveries had been canceled, while their commit goes on
        commits.start(*map(world.outbox.deliver, calls))
        await world.pending()
        assert await commits.release() == [None] * 6
        assert (world.runs, await world.applied("b"), await world.pending()) == (["b"] * 3, 3, [])
        assert commits.sizes == [1, 2, 1, 2]


async def test_a_call_is_scheduled_by_its_commit(commits):
    world, scheduled = World(pipelined=True), []
    async with world.running() as client:
        world.outbox.add = scheduled.extend
        await commits.hold(client.post("/k/a?to=b"), client.post("/k/a?to=c"))
        await commits.release(None, synod.NotApplied("no"))
        assert [call.fields().to for call in scheduled] == ["count/b"]
        assert scheduled == await world.pending()


async def test_a_postponed_call_fails_with_those_behind_it(options, commits):
    world = World(pipelined=True, **options)
    async with world.running() as client:
        await client.post("/k/a?to=b&times=3")
        calls = await world.pending()
        await commits.hold(*map(world.outbox.deliver, calls))
        await world.outbox.calls.replace(calls[1].name, calls[1].due_at(calls[1].due_ms))
        await commits.release()
        assert await world.applied("b") == 1
        await world.app.run_calls(2 * LATER_S)
        assert await world.applied("b") == 3


async def test_a_group_that_only_creates_calls_is_not_sent_again(commits):
    world = World(pipelined=True)
    world.api.post("/k/{k}/clear")(lambda: synod.state().clear())
    async with world.running() as client:
        await commits.hold(*map(client.post, ["/k/a?to=first", "/k/a?to=b&size=1", "/k/a/clear"]))

        async def lose_reply(commit):
            await commit()
            for call in await world.pending():  # another instance runs them
                await world.outbox.calls.replace(call.name, None)
            raise synod.OutcomeUnknown("lost")

        intercept_next_commit(
            world.app.cell, lambda first: intercept_next_commit(world.app.cell, lose_reply) or first()
        )
        assert (outcomes(await commits.release()), await world.pending()) == ([200] * 3, [])


async def test_a_missing_call_is_no_proof_that_its_group_was_saved(commits):
    world = World(pipelined=True)
    world.api.post("/k/{k}/take")(lambda: synod.state().pop("n"))
    async with world.running() as client:
        await client.post("/k/a?to=b")
        [call] = await world.pending()
        await commits.hold(client.post("/k/b?to=c"), world.outbox.deliver(call), client.post("/k/b/take"))
        await world.outbox.calls.replace(call.name, call.due_at(call.due_ms))

        async def lose_request(_commit):
            raise synod.OutcomeUnknown("lost")

        intercept_next_commit(
            world.app.cell, lambda first: intercept_next_commit(world.app.cell, lose_request) or first()
        )
        assert outcomes((await commits.release())[2:]) == [(503, "no")]


@in_znodes
async def test_a_request_beyond_the_quota_of_calls_fails_alone(options, commits):
    world = World(pipelined=True, **options)
    async with world.running() as client:
        await world.outbox.prepare()
        await world.store.quotas.change(world.store.layout.calls, entries_max=100, size_max=1 << 20)
        await commits.hold(*(client.post(f"/k/a?to=b&times={times}") for times in (1, 1, 81)))
        assert outcomes(await commits.release()) == [200, 200, (507, "no")]


async def test_many_calls_to_one_key_are_in_flight(commits):
    world = World(pipelined=True)
    async with world.running() as client:
        async with world.outbox.paused():
            await client.post("/k/a?to=b&times=12&delay=0")
            commits.start()
        await world.pending()
        in_flight = len(world.outbox._deliveries)
        await commits.release()
        await world.wait_for("b", 12)
        assert in_flight == 12
