"""All methods together are linearizable, and a key has one holder at a time, whatever fails.
A read with `max_age` may be stale, but only as far as it promises.

A seed fixes a simulated run completely. With real threads it fixes the choices of each caller and the faults, but not the timing.
"""

import asyncio
import contextlib
import math
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import pytest

import synod
from _old_znodes import HIGHEST, LAST, age_by_seed, seeds_of
from _waiting import PATIENCE_S, wait_for
from framework.distributed_system.system_clients import Client, has_marker, keys_in
from framework.distributed_system.system_history import (
    AGES_S,
    GUARDED,
    KEYS,
    SOME_VALUE,
    History,
    Step,
    is_linearizable,
)
from framework.distributed_system.system_twins import NODES, Blocking, run_blocking
from synod.framework.key_locks import lock_path
from synod.sim import Plan, check
from synod.tools.sim import Oracles

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 8))]


@pytest.mark.parametrize(
    ("later", "verdict"),
    [
        ([Step(2, 9, writes="b"), Step(3, 4, "a"), Step(5, 6, "b")], True),
        ([Step(2, 9, writes="b"), Step(3, 4, "b"), Step(5, 6, "a")], False),
        ([Step(2, 3, "a", "b"), Step(2, 3, "a", "c")], False),
        ([Step(2, 3, writes=None), Step(4, 5, SOME_VALUE)], False),
        ([Step(2, math.inf, "a", "b"), Step(3, math.inf, "b", "c"), Step(4, 5, "a"), Step(6, 7, "c")], True),
        ([Step(2, math.inf, writes="b"), Step(3, 4, "b", "c"), Step(5, 6, "b")], False),
    ],
    ids=["overlap", "stale read", "lost update", "deleted key", "late writes", "doubled write"],
)
def test_the_checker_finds_anomalies(later, verdict):
    assert is_linearizable([Step(0, 1, writes="a"), *later]) is verdict


class Scripted:
    """A system whose reads return `result`, and whose writes take a second."""

    def __init__(self, times):
        self._times, self.result, self.while_waiting = times, None, []

    async def sleep(self, *_):
        self._times.append(self._times[-1] + 1)

    write = sleep

    async def read(self, *_, **__):
        return self.result

    async def update(self, _key, change):
        return await change(None)

    @contextlib.asynccontextmanager
    async def lock(self, _key):
        for call in self.while_waiting:
            await call
        yield


@pytest.mark.parametrize(
    ("events", "max_age", "result", "verdict"),
    [
        pytest.param("other wait", 1.5, "0", True, id="stale within the age"),
        pytest.param("other wait", 0.5, "0", False, id="too old"),
        pytest.param("other wait", 0.5, "1", True, id="latest"),
        pytest.param("other wait", 1.5, None, False, id="absent for too long"),
        pytest.param("other", 60, "2", False, id="never written"),
        pytest.param("own", 60, "0", False, id="misses its own write"),
        pytest.param("own other", 60, "1", True, id="sees only its own write"),
        pytest.param("other wait lock", 60, "0", False, id="misses a write before its lock"),
        pytest.param("queue", 60, "0", False, id="misses a write while it waited for its lock"),
        pytest.param("lock other wait", 60, "0", True, id="misses a write after its lock"),
        pytest.param("other wait foreign-lock", 60, "0", True, id="another system has locked"),
    ],
)
def test_the_checker_judges_a_read_with_an_age(events, max_age, result, verdict):
    """Another system has written "0" before the events. Further writes count up."""
    times = [0]
    history, reader, other = History(lambda: times[-1], trusts_leases=True), Scripted(times), Scripted(times)

    async def lock(system, *while_waiting):
        system.while_waiting = while_waiting
        async with history.holding(system, "b"):
            await system.sleep()

    calls = {
        "wait": reader.sleep,
        "own": lambda: history.write(reader, "a", None),
        "other": lambda: history.write(other, "a", None),
        "lock": lambda: lock(reader),
        "foreign-lock": lambda: lock(other),
        "queue": lambda: lock(reader, calls["other"](), history.update(other, "b", random.Random(0))),
    }

    async def run():
        for event in ["other", "wait", *events.split()]:
            await calls[event]()
        reader.result = result
        await history.read_recent(reader, "a", max_age)

    run_blocking(run())
    assert history.is_legal("a") is verdict


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [
        range(3),
        pytest.param([*seeds_of(HIGHEST, 2), *seeds_of(LAST, 1)], id="old-znodes"),
        *(pytest.param(range(n, n + 10), marks=pytest.mark.thorough) for n in range(3, 60, 10)),
    ],
)
def test_tasks_through_crashes_partitions_and_lost_sessions(seeds):
    """Random faults seldom hit a holder, so each run also freezes one until it has lost its lock.

    Callers wait during most faults, so pollers keep reading from the caches. Each run also cuts one of them off during a write.
    """

    def scenario(world):
        history, busy = History(lambda: world.now, trusts_leases=True), {0, 1}

        async def poller(system, max_age, rng):
            while busy:
                with contextlib.suppress(synod.NotApplied):
                    await history.read_recent(system, rng.choice([*KEYS, GUARDED]), max_age)
                await asyncio.sleep(rng.uniform(0, 0.4))

        async def miss_a_write(system, rng):
            """The simulator fails the run if this does not finish."""
            while not history.stale_reads:
                await asyncio.sleep(rng.uniform(1, 3))
                processes[1].cut(1)
                with contextlib.suppress(synod.NotApplied, synod.OutcomeUnknown, synod.LockLost):
                    await history.write(system, rng.choice(KEYS), rng)

        async def caller(system, rng):
            for _ in range(36):
                await history.call_or_cancel(system, rng)
                await asyncio.sleep(rng.choice([0, 0, 0, 0.5]))

        async def freeze():
            processes[0].pause(4)
            await asyncio.sleep(4)

        async def lose_a_lock(system):
            """The simulator fails the run if this does not finish."""
            while True:
                await asyncio.sleep(world.rng.uniform(0, 2))
                if await history.write_after_a_freeze(system, world.rng.choice([*KEYS, GUARDED]), freeze):
                    return

        async def process(number):
            async with contextlib.AsyncExitStack() as stack:
                while True:
                    with contextlib.suppress(synod.SynodError):
                        cell = await stack.enter_async_context(synod.connect(world.hosts, session_timeout_ms=2_000))
                        system = await stack.enter_async_context(synod.AsyncDistributedSystem(NODES, cell))
                        break
                work = [caller(system, random.Random(f"{world.seed} {number} {n}")) for n in range(4)]
                if number == 0:
                    work += [lose_a_lock(system), miss_a_write(system, random.Random(world.seed))]
                pollers = asyncio.gather(
                    *(poller(system, age, random.Random(f"{world.seed} {number} {age} s")) for age in AGES_S[1:])
                )
                await asyncio.gather(*work)
                busy.remove(number)
                await pollers

        def verify():
            history.verify()
            assert history.instant_reads >= 20, "the caches were hardly used"

        processes = [world.process(process, number) for number in range(2)]
        world.at_end(verify)

    plan = replace(Plan.calm(), client_cuts=True, client_pauses=True, resets=True, crashes=True, partitions=True)
    for seed in seeds:
        with pytest.MonkeyPatch.context() as patch:
            age_by_seed(patch, seed)
            check(scenario, seeds=[seed], plan=plan, seconds=20)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(2), *(pytest.param(range(n, n + 10), marks=pytest.mark.thorough) for n in range(2, 42, 10))]
)
def test_batches_through_lost_responses_lost_sessions_and_changing_namespaces(seeds):
    """Random faults seldom hit a batch, so each batch can also meet a fault of its own. In odd seeds, the namespace runs out of numbers."""
    namespace, reached, applies = "/locks/default", Counter(), Oracles.applies

    def near_the_maximum(oracles, machine, slot, batch, before):
        applies(oracles, machine, slot, batch, before)
        if (znode := before.nodes.get(namespace.encode())) is not None and 10 < znode.creates < 2**30:
            before.touch(znode)
            znode.creates = 2**31 - 200

    def scenario(world):
        history, rng = History(lambda: world.now, trusts_leases=True, has_batches=True), random.Random(world.seed)

        async def delete_namespace(cell):
            """This fails if a lock has a contender."""
            with contextlib.suppress(synod.SynodError):
                paths = [f"{namespace}/{name}" for name in await cell.children(namespace)]
                await cell.multi([*map(synod.Delete, [*paths, namespace])])
                reached["a deleted namespace"] += 1

        async def unreliably(number, client, send):
            transaction, fate = client.transactions[-1], rng.random()
            if len(keys_in(transaction)) < 10:
                return await send()
            proof = "a marker" if has_marker(transaction) else "a proof for each key"
            if fate < 0.1:
                await delete_namespace(client.cell)
            elif fate < 0.4:
                await asyncio.sleep(rng.random() / 10)  # for the lock of another process
            result = None if fate > 0.95 else await send()
            if isinstance(result, int) and any(path.endswith(("/a", "/b")) for path in keys_in(transaction)):
                reached[proof] += 1
            if fate > 0.8:
                reached["a lost response"] += 1
                if 0.9 < fate < 0.97:
                    reached["a lost session"] += 1
                    processes[number].cut(3)
                raise synod.OutcomeUnknown("the connection was lost")
            return result

        async def caller(system, rng):
            for _ in range(30):
                await history.call_or_cancel(system, rng)
                await asyncio.sleep(rng.choice([0, 0.05, 0.5]))

        async def process(number):
            async with contextlib.AsyncExitStack() as stack:
                while True:
                    with contextlib.suppress(synod.SynodError):
                        cell = await stack.enter_async_context(synod.connect(world.hosts, session_timeout_ms=2_000))
                        system = await stack.enter_async_context(synod.AsyncDistributedSystem(NODES, cell))
                        break
                client = Client(cell, system)
                client.intercepts = [partial(unreliably, number, client)] * 10_000
                await asyncio.gather(*(caller(system, random.Random(f"{world.seed} {number} {n}")) for n in range(2)))

        processes = [world.process(process, number) for number in range(2)]
        world.at_end(history.verify)

    plan = replace(Plan.calm(), client_cuts=True, client_pauses=True, resets=True, crashes=True, partitions=True)
    for seed in seeds:
        with pytest.MonkeyPatch.context() as patch:
            if seed % 2:
                patch.setattr(Oracles, "applies", near_the_maximum)
            check(scenario, seeds=[seed], plan=plan, seconds=20)
    assert len(reached) == 5, reached


def test_a_seed_repeats_the_run_of_a_system(monkeypatch):
    """Neither the numbers of tasks nor the real clock affect the run."""
    # The random IDs of writes change no event, since they have a fixed length. But the trace includes all bytes.
    monkeypatch.setattr("secrets.token_hex", lambda size: "01" * size)

    def scenario(world):
        async def main():
            async with synod.connect(world.hosts) as cell, synod.AsyncDistributedSystem(NODES, cell) as system:
                async with system.lock("a"):
                    await system.write("a", 1)
                process.cut(3)
                for _ in range(20):
                    with pytest.raises(synod.NotApplied):
                        await system.process_request(synod.Request("read", "a"), timeout=0.1)

        process = world.process(main)

    first, second = check(scenario, seeds=[1, 1], plan=Plan.calm(), seconds=5)
    assert first.trace == second.trace


def test_a_simulated_holder_keeps_the_name_of_its_task():
    async def main(hosts):
        asyncio.current_task().set_name("billing")
        async with (
            synod.connect(hosts) as cell,
            synod.AsyncDistributedSystem(NODES, cell) as system,
            system.lock("a") as lock,
        ):
            assert "held by billing" in repr(lock)

    check(lambda world: world.process(main, world.hosts), seeds=[1], plan=Plan.calm(), seconds=1)


@contextlib.contextmanager
def callers(history, system, hosts, seed):
    """Run threads on a system, and tasks on an asyncio system of the same cell. Yields a wait for some more calls."""
    is_over, is_started = threading.Event(), threading.Event()

    def thread(rng):
        while not is_over.is_set():
            run_blocking(history.call(Blocking(system), rng))

    async def task(twin, rng):
        while not is_over.is_set():
            await history.call_or_cancel(twin, rng)

    async def tasks():
        async with synod.AsyncDistributedSystem(NODES, hosts) as twin:
            is_started.set()
            await asyncio.gather(*(task(twin, random.Random(f"{seed} task {n}")) for n in range(3)))

    def progress():
        goal = history.results.count("update") + 6
        wait_for(lambda: history.results.count("update") >= goal, "more updates", 2 * PATIENCE_S)

    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(asyncio.run, tasks())]
        try:
            assert is_started.wait(PATIENCE_S)
            running += [pool.submit(thread, random.Random(f"{seed} thread {n}")) for n in range(3)]
            yield progress
            wait_for(lambda: history.is_varied, "every kind of call", 2 * PATIENCE_S)
        finally:
            is_over.set()
            for future in running:
                future.result()
    for key in KEYS:
        with system.lock(key, PATIENCE_S):  # no caller has left its lock behind
            run_blocking(history.read(Blocking(system), key))
    history.verify()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_threads_and_tasks_through_stopped_nodes_and_partitions(seed):
    history, rng = History(time.monotonic, trusts_leases=True), random.Random(seed)
    with synod.DistributedSystem(NODES, join=False) as system:
        hosts = ",".join(map(str, system._connection.backend.cell.hosts))
        with callers(history, system, hosts, seed) as progress:
            for hits_leader in (True, False, True):
                with system.isolate(node := system.leader if hits_leader else rng.choice(NODES)):
                    progress()
                    assert system.leader != node
                system.stop_node(node := system.leader if hits_leader else rng.choice(NODES))
                progress()
                system.start_node(node)
        for key in KEYS:
            assert system.copies(key) == dict.fromkeys(NODES, system.read(key))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_threads_and_tasks_through_lost_sessions(seed):
    history, rng = History(time.monotonic, trusts_leases=False), random.Random(seed)

    def fail_a_contender():
        path = lock_path(rng.choice(KEYS))
        with contextlib.suppress(synod.NoNode, IndexError):
            _, stat = cell.get(f"{path}/{rng.choice(cell.children(path))}")
            rng.choice([cell.expire, cell.expire, cell.cut])(stat.ephemeral_owner)
        progress()
        return history.results.count("LockLost") >= 4

    with (
        synod.local() as cell,
        synod.DistributedSystem(NODES, cell.hosts) as system,
        callers(history, system, cell.hosts, seed) as progress,
    ):
        wait_for(fail_a_contender, "lost locks", 4 * PATIENCE_S)
