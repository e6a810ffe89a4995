"""A process that stands still for longer than its default session loses no work on tables, which hold no lock."""

import asyncio

import pytest

from framework.service.shop_world import until
from framework.tables.simulated_tables import BEFORE_WRITE, SCRIPT
from framework.tables.table_scenarios import run_script
from synod.framework.service.instance._instance import SESSION_MS
from synod.framework.state.cell._batches import REQUEST_S

PAUSE_S = 7.0


def run(script):
    outcome, seen = run_script(script, session_ms=SESSION_MS)
    assert outcome.violation is None
    return seen


async def block(process, seconds=PAUSE_S):
    """Act like a blocking call: the caller continues before its client learns anything."""
    process.pause(seconds)
    await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("kind", "program"),
    [
        pytest.param("post", "bump c1, wait", id="write"),
        pytest.param("post", "count s 0, wait, find s 0, bump c1", id="query"),
        pytest.param("post", "add s1 0 x, bump c1, wait", id="unique"),
        pytest.param("post", "count s 0, get c1, wait", id="check"),
        pytest.param("function", "bump c1, wait", id="function"),
        pytest.param("script", "bump c1, wait", id="script"),
    ],
)
def test_a_transaction_commits_after_a_pause_and_runs_once(kind, program):
    async def script(stage):
        await stage.start(stage.hall.request("bump c1", kind))
        request = stage.hall.request(program, kind)
        stage.hall.hooks[request.number] = lambda instance: block(stage.hall.processes[instance])
        attempt = await stage.start(request)
        assert (attempt.told, len(attempt.executions)) == ("response", 1), attempt.problem

    assert run(script)["expired sessions"]


def test_a_commit_after_a_pause_notices_the_writes_of_others():
    async def script(stage):
        await stage.start("bump c1")
        stage.hall.traps[BEFORE_WRITE] = lambda: block(stage.process)
        response = stage.start("bump c1")
        await until(lambda: not stage.hall.traps)
        await stage.do("bump c1")
        attempt = await response
        assert (attempt.told, len(attempt.executions)) == ("response", 2)

    run(script)


def test_a_task_is_applied_once_after_a_pause():
    async def script(stage):
        hall = stage.hall
        for instance in range(SCRIPT):
            await stage.start("bump c1", instance)
        sender = hall.request("send wait")
        hall.hooks[sender.number + 1] = lambda instance: block(hall.processes[instance])
        await stage.start(sender)
        await hall.drain_calls()
        await stage.start("get c1, sleep 8")  # the history includes the end of the pause
        assert not hall.hooks

    seen = run(script)
    assert (seen["call"], seen["lost responses"]) == (1, 0)


def test_a_commit_after_a_pause_in_an_outage_fails_in_time_and_is_known_to_be_unsaved():
    async def script(stage):
        async def cut_and_block(_instance):
            stage.process.cut(PAUSE_S + 3 * REQUEST_S)
            await block(stage.process)

        await stage.start("bump c1")
        request = stage.hall.request("bump c1, wait", "function")
        stage.hall.hooks[request.number] = cut_and_block
        attempt = await stage.start(request)
        assert attempt.told == "not applied"
        assert attempt.returned - attempt.called < PAUSE_S + REQUEST_S + 0.5

    run(script)
