"""A write to named nodes takes one transaction, and still behaves as if it had held the key's lock."""

import asyncio
import contextlib
import random
from dataclasses import replace
from unittest.mock import MagicMock

import pytest

import synod
from framework.distributed_system.system_clients import client, simulated
from synod.base import hook
from synod.formats.state import Layout
from synod.framework.distributed_system.direct_writes._direct_commits import DirectCommits
from synod.framework.key_locks import lock_path
from synod.service import Request
from synod.sim import Plan, check
from synod.wire import ACL


@pytest.fixture
async def pair(hosts, unique):
    async with client(hosts, namespace=unique) as ours, client(hosts, namespace=unique) as other:
        yield ours, other


@simulated
async def test_repeated_writes_take_one_request_for_all_keys_and_follow_the_weights(hosts):
    async with client(hosts, {"node1": 3, "node2": 1, "node3": 0}) as ours:
        for value in range(4):
            ours.sent.clear()
            outcomes = await asyncio.gather(*(ours.write(key, (value,)) for key in range(32)))
        assert ours.sent == ["Multi"]
        assert [outcome.value for outcome in outcomes] == [[3]] * 32
        assert [await ours.read(key) for key in range(4)] == [[3]] * 4
        assert [node.requests for node in ours.system.nodes] == [99, 33, 0]


@simulated
async def test_writes_and_locks_keep_their_order_and_have_their_own_tokens(hosts):
    async with client(hosts) as ours:

        async def call(number):
            await asyncio.sleep(number * 0.0002)
            if number % 7 != 3:
                return await ours.system.process_request(Request("write", "k", number))
            async with await ours.system.get_lock("k") as lock:
                await asyncio.sleep(0.2 * (number % 2))
                assert await ours.read("k") == number - 1
                return lock

        tokens = [result.fencing_token for result in await asyncio.gather(*map(call, range(40)))]
        assert tokens == sorted(set(tokens))


@simulated
async def test_a_busy_key_returns_to_direct_writes_after_a_lock(hosts):
    async with client(hosts) as ours:

        async def writer():
            for value in range(50):
                assert await ours.write("k", value)

        async with await ours.system.get_lock("k"):
            writers = asyncio.gather(*(writer() for _ in range(4)))
            await asyncio.sleep(0.3)
            assert len(await ours.cell.children(lock_path("k"))) == 5  # other processes cannot pass them
        await writers
        assert set(ours.sent[-20:]) == {"Multi"}


@simulated
async def test_several_systems_write_one_key_without_its_lock(hosts):
    async with client(hosts) as first, client(hosts) as second, client(hosts) as third:

        async def writer(ours):
            ours.sent.clear()
            tokens = [(await ours.write("k", value)).fencing_token for value in range(30)]
            assert len(ours.sent) < 2.5 * 30  # under the lock, a write takes at least six
            return tokens

        assert len(set().union(*await asyncio.gather(*map(writer, (first, second, third))))) == 90


@pytest.mark.parametrize("moment", ["before-the-read", "after-the-read"])
def test_a_write_succeeds_after_a_pause_that_has_ended_the_session(monkeypatch, moment):
    read, processes = DirectCommits._read, []

    async def pause(at):
        if at == moment and processes:
            processes.pop().pause(13)
            await asyncio.sleep(0)

    async def read_and_pause(commits, paths):
        await pause("before-the-read")
        found = await read(commits, paths)
        await pause("after-the-read")
        return found

    async def main(hosts):
        async with client(hosts) as ours:
            assert processes, "the write has raised an error, so the simulator has restarted the process"
            assert await ours.write("first", 1)
            monkeypatch.setattr(DirectCommits, "_read", read_and_pause)
            assert await ours.write("k", 2)
            assert (await ours.read("k"), processes) == (2, [])

    def start(world):
        processes.append(world.process(main, world.hosts))

    check(start, seeds=range(1), plan=Plan.calm(replicas=1), seconds=15)


@simulated
async def test_only_a_changed_value_lives_longer(hosts):
    async with client(hosts, state_ttl_s=20) as ours:
        assert all(await asyncio.gather(ours.write("same", 1), ours.write("changed", 1)))
        await asyncio.sleep(18)
        assert all(await asyncio.gather(ours.write("same", 1), ours.write("changed", 2)))
        await asyncio.sleep(15)
        assert [await ours.read("same"), await ours.read("changed")] == [None, 2]
        await asyncio.sleep(20)
        assert await ours.read("changed") is None


@simulated
async def test_a_write_that_gives_up_is_never_sent_and_a_sent_one_is_never_called_unapplied(hosts):
    async with client(hosts) as ours:

        async def slowly(send):
            await asyncio.sleep(2)
            return await send()

        ours.intercepts = [slowly]
        sent = ours.write("sent", 1, timeout=0.2)
        await asyncio.sleep(0.1)
        canceled, late = ours.write("canceled", 1), [ours.write(key, 2, timeout=0.2) for key in ("sent", "late")]
        await asyncio.sleep(0.1)
        canceled.cancel()
        assert not any(await asyncio.gather(*late))
        with pytest.raises(synod.OutcomeUnknown):
            await sent
        assert await ours.write("last", 1)
        assert [await ours.read(key) for key in ("sent", "canceled", "late")] == [1, None, None]


@simulated
async def test_closing_ends_the_waiting_writes(hosts):
    async with client(hosts) as ours, client(hosts) as other:
        writes = [ours.write("k", value) for value in range(100)]
        await writes[3]
        await ours.system.close()
        outcomes = await asyncio.gather(*writes)
        assert "closed" in outcomes[-1].reason
        assert await other.read("k") == sum(map(bool, outcomes)) - 1


@simulated
async def test_a_remembered_key_does_not_replace_the_state_of_a_function(hosts):
    async with client(hosts) as ours, client(hosts, [lambda _: synod.state().update(n=1)], state=True) as other:
        assert all([await ours.write("k", 1), await ours.write("k", 2), await other.write("k", 3)])
        await other.cell.delete(lock_path("k"))  # as the cell does every ten seconds
        with pytest.raises(synod.UserError, match="node function"):
            await ours.write("k", 4)


async def test_a_lock_that_is_taken_at_the_last_moment_holds_back_only_its_key(pair):
    ours, other = pair
    locks = []

    async def lock_first(send):
        locks.append(await other.system.get_lock("k"))
        return await send()

    ours.intercepts = [lock_first]
    held, free = ours.write("k", 1), ours.write("free", 1)
    assert await free
    async with locks[0]:
        assert await other.read("k") is None
    assert (await held).fencing_token > locks[0].fencing_token


async def test_a_bad_write_fails_alone(pair, unique):
    ours, _ = pair
    layout = Layout(f"system:{unique}")
    await ours.write("denied", 0)
    await ours.cell.set_acl(layout.key_path("denied"), [ACL(1, "world", "anyone")])
    await ours.cell.create(layout.key_path("garbage"), b"?")
    bad = {"denied": 1, "garbage": 1, "large": "x" * 70_000, "set": {1}}
    good = {"absent": None, "bytes": b"\xff", **dict.fromkeys(range(20), "x" * 65_000)}
    results = await asyncio.gather(*(ours.write(*item) for item in (bad | good).items()), return_exceptions=True)
    assert all(isinstance(result, synod.NotApplied) for result in results[:4])
    assert [result.value for result in results[4:]] == [await ours.read(key) for key in good] == list(good.values())


async def test_the_lock_directory_of_another_application_stays(pair, unique):
    ours, _ = pair
    await ours.cell.ensure_path(lock_path("k", unique))
    await ours.system.release_lock(await ours.system.get_lock("k"))
    assert await ours.write("k", 1)
    assert await ours.cell.exists(lock_path("k", unique))


async def test_a_write_whose_response_is_lost_gets_its_token_and_is_not_repeated(pair):
    ours, other = pair
    tokens = [(await other.write("k", 0)).fencing_token]

    async def lose_response(send):
        await send()
        tokens.append((await other.write("k", 2)).fencing_token)
        raise synod.OutcomeUnknown("the connection was lost")

    ours.intercepts = [lose_response]
    assert tokens[0] < (await ours.write("k", 1)).fencing_token < tokens[1]
    assert await ours.read("k") == 2


async def test_a_lost_transaction_cannot_arrive_later(pair):
    ours, other = pair
    delayed = []

    async def lose_request(send):
        delayed.append(send)
        raise synod.OutcomeUnknown("the connection was lost")

    await other.write("k", 0)
    ours.intercepts = [lose_request]
    assert await ours.write("k", 1)
    assert await ours.read("k") == 1
    await other.write("k", 2)
    await delayed[0]()
    assert await ours.read("k") == 2


async def test_a_direct_write_has_the_metrics_of_a_lock(local_hosts, unique, monkeypatch):
    async with client(local_hosts, namespace=unique) as ours:
        monkeypatch.setattr(hook, "sink", sink := MagicMock())
        await ours.write("k", 1)
    calls = [call.args for call in sink.measure.call_args_list]
    assert sorted(name for name, _, labels in calls if labels == {"namespace": f"/locks/{unique}"}) == [
        "lock.hold",
        "lock.wait",
    ]


@pytest.mark.parametrize("burst", [1, 4])
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.thorough)])
def test_tokens_order_writes_and_locks_through_crashes_and_lost_connections(seeds, burst):
    """A holder sees the write with the next lower token, or an unconfirmed one; never one that was reported as failed."""

    def scenario(world):
        events, unknown, rng = [], set(), random.Random(world.seed)

        async def unreliably(send):
            """Lose some responses, and delay some requests: the plan's faults seldom hit the moment of a flight."""
            if (fate := rng.random()) > 0.1:
                return await send()
            if fate > 0.05:
                await send()
            else:
                asyncio.get_running_loop().call_later(rng.random() / 20, send_unheard, send)
            raise synod.OutcomeUnknown("the connection was lost")

        def send_unheard(send):
            with contextlib.suppress(synod.NotApplied):
                send().add_done_callback(lambda reply: reply.cancelled() or reply.exception())

        async def write(system, key, value):
            began = world.now
            try:
                if outcome := await system.process_request(Request("write", key, value)):
                    events.append((outcome.fencing_token, key, began, world.now, value, True))
                    return outcome.fencing_token
            except synod.OutcomeUnknown:
                unknown.add(value)
            except synod.NotApplied:
                pass
            return None

        async def caller(system, name):
            for step in range(30):
                key, began = step % 2, world.now
                if step % 7 != 6:
                    tokens = await asyncio.gather(*(write(system, key, f"{name}-{step}-{n}") for n in range(burst)))
                    assert list(filter(None, tokens)) == sorted(filter(None, tokens))
                else:
                    with contextlib.suppress(synod.SynodError):
                        if lock := await system.get_lock(key):
                            async with lock:
                                seen = await system.process_request(Request("read", key))
                                if lock.is_valid:
                                    events.append((lock.fencing_token, key, began, world.now, seen.value, False))
                await asyncio.sleep(0.6 * (step % 3 == 0))

        async def process(number):
            async with contextlib.AsyncExitStack() as stack:
                while True:
                    with contextlib.suppress(synod.SynodError):
                        ours = await stack.enter_async_context(client(world.hosts))
                        break
                ours.intercepts = [unreliably] * 1000 if burst > 1 else []
                await asyncio.gather(caller(ours.system, f"{number}a"), caller(ours.system, f"{number}b"))

        def verify():
            assert len({event[:2] for event in events}) == len(events) > 50
            values, latest = {}, {}
            for _, key, began, ended, value, is_write in sorted(events):
                assert ended >= latest.get(key, 0)
                assert is_write or value == values.get(key) or value in unknown
                values[key], latest[key] = value, max(began, latest.get(key, 0))

        for number in range(3):
            world.process(process, number)
        world.at_end(verify)

    plan = replace(Plan.calm(), client_cuts=True, client_pauses=True, resets=True, crashes=True)
    check(scenario, seeds=seeds, plan=plan, seconds=10)


@simulated
async def test_a_direct_write_does_not_hide_the_outcome_of_a_locked_write(hosts):
    later = []

    async def lose_reply(send):
        await send()
        later.append(await ours.write("other", 1))
        raise synod.OutcomeUnknown("the reply was lost")

    async with client(hosts) as ours:
        await ours.cell.ensure_path(lock_path("k"))  # a directory of another client, so this key takes the lock
        ours.intercepts.append(lose_reply)
        assert (await ours.write("k", 1)).fencing_token < later[0].fencing_token, "it was applied again"
