"""Registrations and locks in virtual time: cancelled at every step, cut off from the cell, and with sessions that end.

No instance stays registered after its end, no lock stays held, and a key has at most one owner.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

import synod
from synod.framework.http.registry import service_path
from synod.framework.key_locks import lock_path
from synod.service import (
    AsyncDistributedSystem,
    Discovery,
    KeyedRequests,
    KeyLock,
    Registration,
    Request,
    fencing_token,
)
from synod.sim import Plan, Process, Simulation, check, run

CALM = Plan.calm(replicas=1)
"""These tests are about clients. A cell of one replica costs a third of the CPU time of three."""
UNSTEADY = replace(Plan.calm(), client_cuts=True, client_pauses=True, resets=True, crashes=True)
"""Connections that break or stall for seconds, processes that pause, and replicas that crash."""

SEEDS = [range(2), pytest.param(range(2, 10), marks=pytest.mark.thorough)]

URL = "http://10.0.0.7:8000"


def moments() -> Iterator[float]:
    """Virtual times that cover every step of a client. A round trip takes about a millisecond."""
    return (0.0003 * step for step in range(40))


async def cancelled_after(seconds: float, work: Awaitable[object]) -> None:
    task = asyncio.ensure_future(work)
    await asyncio.sleep(seconds)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def quiet(look: Callable[[], Awaitable[bool]], what: str) -> None:
    """Wait until a condition holds; fail after a few seconds of virtual time."""
    for _ in range(100):
        if await look():
            return
        await asyncio.sleep(0.1)
    raise AssertionError(f"never came: {what}")


# -- registration ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("step", ["start", "drain", "close"])
def test_a_registration_that_is_cancelled_at_any_moment_leaves_no_entry(step):
    """As after a startup timeout or Ctrl-C: the entry is deleted, although the client stays connected."""

    async def main(hosts: str) -> None:
        async with synod.connect(hosts) as cell:
            for number, moment in enumerate(moments()):
                registration = Registration(cell, "orders", f"http://10.0.0.7:{number}")
                if step != "start":
                    await registration.start()
                await cancelled_after(moment, getattr(registration, step)())
                if step != "close":
                    await registration.close()

            async def nobody() -> bool:
                return await cell.children(service_path("orders")) == []

            await quiet(nobody, "the end of all registrations")

    assert run(lambda world: world.process(main, world.hosts), seed=1, plan=CALM, seconds=1).violation is None


@pytest.mark.parametrize("late", [0.0, 0.0005, 0.001, 0.002, 1.0])
def test_clients_do_not_notice_a_restart_on_one_address(late):
    """The new process takes the entry over. Whatever the old one does then, clients see the instance with its weight."""
    views: list[list[int]] = []

    async def watcher(hosts: str) -> None:
        async with (
            synod.connect(hosts) as cell,
            Discovery(cell, "orders", lambda view: views.append([e.weight for e in view])),
        ):
            await asyncio.sleep(10)

    async def main(hosts: str) -> None:
        async with synod.connect(hosts) as old_cell, synod.connect(hosts) as new_cell:
            old = Registration(old_cell, "orders", URL, weight=30)
            await old.start()
            await asyncio.sleep(2)
            new = Registration(new_cell, "orders", URL, weight=70)

            async def end() -> None:
                await asyncio.sleep(late)
                await old.set_weight(40)
                await old.close()

            await asyncio.gather(new.start(), end())
            await asyncio.sleep(3)
            assert not new.yielded
            assert views[-1] == [70]
            await old.drain()
            await old.close()
            await asyncio.sleep(1)
            assert views[-1] == [70]

    def scenario(world: Simulation) -> None:
        world.process(watcher, world.hosts)
        world.process(main, world.hosts)

    assert run(scenario, seed=1, plan=CALM, seconds=1).violation is None
    if late == 1.0:  # the old process still ran when the new one registered
        assert [view for view in views if view not in ([], [30], [70])] == []
        assert [] not in views[1:-1]


@pytest.mark.parametrize("end", ["close", "drain and close", "no word"])
def test_workers_that_share_an_address_keep_it_registered(end):
    """Each worker of a web server registers the same URL. When one is replaced, the others still serve there."""
    views: list[list[int]] = []

    async def watcher(hosts: str) -> None:
        async with (
            synod.connect(hosts) as cell,
            Discovery(cell, "orders", lambda view: views.append([e.weight for e in view])),
        ):
            await asyncio.sleep(20)

    async def main(hosts: str) -> None:
        workers = []
        for _ in range(4):
            cell = synod.connect(hosts)
            await cell.start()
            workers.append((cell, Registration(cell, "orders", URL, weight=30)))
            await workers[-1][1].start()
        for place in (3, 0, 1):
            cell, registration = workers[place]
            if end == "drain and close":
                await registration.drain()
            if end != "no word":
                await registration.close()
            await cell.close()
            await asyncio.sleep(1)
            assert views[-1] == [30]
            assert sum(not other.yielded for other_cell, other in workers if other_cell.state == "connected") == 1
        if end != "no word":  # the end of a session deletes its entry, and the next one is created a moment later
            assert [] not in views[1:]
        await workers[2][1].close()
        await asyncio.sleep(1)
        assert views[-1] == []
        await workers[2][0].close()

    def scenario(world: Simulation) -> None:
        world.process(watcher, world.hosts)
        world.process(main, world.hosts)

    assert run(scenario, seed=1, plan=CALM, seconds=1).violation is None


@pytest.mark.parametrize(
    ("instances", "away", "empty_at"),
    [(3, 15, 40), (3, 200, 75), (1, 200, 15)],
    ids=["they come back", "they are gone", "there was one alone"],
)
def test_instances_that_lose_the_cell_together_still_get_requests(instances, away, empty_at):
    """They still work, and only their sessions have ended. Instances that leave on purpose disappear at once, even together."""
    sizes: list[tuple[float, int]] = []
    processes: list[Process] = []

    async def serve(hosts: str, number: int) -> None:
        async with (
            synod.connect(hosts, session_timeout_ms=4_000) as cell,
            Registration(cell, "orders", f"http://10.0.0.{number + 1}:80"),
        ):
            await asyncio.sleep(10)
            processes[number].cut(away)
            await asyncio.sleep(30)

    async def follow(hosts: str) -> None:
        now = asyncio.get_running_loop().time
        async with (
            synod.connect(hosts) as cell,
            Discovery(cell, "orders", lambda view: sizes.append((now(), len(view)))),
        ):
            await asyncio.sleep(110)

    def scenario(world: Simulation) -> None:
        processes.extend(world.process(serve, world.hosts, number) for number in range(instances))
        world.process(follow, world.hosts)

    assert run(scenario, seed=1, plan=CALM, seconds=250, patience=300).violation is None
    since_all = sizes[[size for _, size in sizes].index(instances) :]
    empty = [at for at, size in since_all if not size]
    assert empty
    assert empty[0] - sizes[0][0] == pytest.approx(empty_at, abs=5), sizes


def test_an_instance_that_leaves_before_the_last_one_dies_is_not_shown_again():
    """Only instances that have lost the cell together may still work."""
    sizes: list[int] = []
    processes: list[Process] = []

    async def serve(hosts: str, number: int) -> None:
        async with (
            synod.connect(hosts, session_timeout_ms=4_000) as cell,
            Registration(cell, "orders", f"http://10.0.0.{number + 1}:80"),
        ):
            await asyncio.sleep(12 - 2 * number)
            if number:
                processes[number].cut(200)
                await asyncio.sleep(30)

    async def follow(hosts: str) -> None:
        async with synod.connect(hosts) as cell, Discovery(cell, "orders", lambda view: sizes.append(len(view))):
            await asyncio.sleep(30)

    def scenario(world: Simulation) -> None:
        processes.extend(world.process(serve, world.hosts, number) for number in range(2))
        world.process(follow, world.hosts)

    assert run(scenario, seed=1, plan=CALM, seconds=250, patience=300).violation is None
    assert sizes[sizes.index(2) :] == [2, 1, 0]


def test_a_process_that_drains_takes_no_entry_over():
    """The new process loses its session while the old one still drains. When it registers again, its name must be free."""

    async def main(hosts: str) -> None:
        async with synod.connect(hosts) as old_cell, synod.connect(hosts) as new_cell:
            old, new = (Registration(cell, "orders", URL) for cell in (old_cell, new_cell))
            await old.start()
            await new.start()
            await old.drain()
            await new_cell.delete(f"{service_path('orders')}/{new.endpoint.name}")
            await asyncio.sleep(1)
            assert (old.yielded, new.yielded) == (True, False)
            value, _ = await old_cell.get(f"{service_path('orders')}/{new.endpoint.name}")
            assert b'"weight":100' in value

    assert run(lambda world: world.process(main, world.hosts), seed=1, plan=CALM, seconds=1).violation is None


def test_an_old_process_deletes_only_its_own_entry():
    """It closes at the moment when the new process takes over. The new entry must remain."""

    async def main(hosts: str) -> None:
        async with synod.connect(hosts) as old_cell, synod.connect(hosts) as new_cell:
            for number, moment in enumerate(moments()):
                old, new = (Registration(cell, f"orders-{number}", URL) for cell in (old_cell, new_cell))
                await old.start()
                starting = asyncio.ensure_future(new.start())
                await asyncio.sleep(moment)
                closing = asyncio.ensure_future(old.close())
                await starting
                path = f"{service_path(f'orders-{number}')}/{new.endpoint.name}"
                stat = await new_cell.exists(path)
                await closing
                await asyncio.sleep(0.1)
                assert await new_cell.exists(path) == stat
                await new.close()

    assert run(lambda world: world.process(main, world.hosts), seed=1, plan=CALM, seconds=1).violation is None


@pytest.mark.slow
@pytest.mark.parametrize("seeds", SEEDS)
def test_registrations_among_faults(seeds):
    """In the end each open registration has an entry with its last weight, and closed ones have none."""

    def scenario(world: Simulation) -> None:
        async def instance(hosts: str, number: int) -> None:
            async with synod.connect(hosts, session_timeout_ms=2_000) as cell:
                for weight in (10, 20, 30):
                    registration = Registration(cell, "orders", f"http://10.0.0.{number}:80", weight=weight)
                    for change in (registration.start, lambda: registration.set_weight(weight + 1)):  # noqa: B023
                        with contextlib.suppress(synod.SynodError):
                            await change()
                    await asyncio.sleep(world.rng.random())
                    await registration.close()
                registration = Registration(cell, "orders", f"http://10.0.0.{number}:80", weight=40)

                async def stands() -> bool:
                    with contextlib.suppress(synod.SynodError):
                        await registration.start()
                        await registration.drain()
                        names = await cell.children(service_path("orders"))
                        value, _ = await cell.get(f"{service_path('orders')}/{registration.endpoint.name}")
                        return registration.endpoint.name in names and b'"weight":0' in value
                    return False

                await quiet(stands, "the last weight")
                await registration.close()

                async def is_gone() -> bool:
                    with contextlib.suppress(synod.SynodError):
                        return registration.endpoint.name not in await cell.children(service_path("orders"))
                    return False

                await quiet(is_gone, "the end of the entry")

        for number in range(3):
            world.process(instance, world.hosts, number)

    check(scenario, seeds=seeds, plan=UNSTEADY, seconds=10)


# -- locks -------------------------------------------------------------------------------------------------


class Register:
    """A store for the owners of a key: it records which of them are writing, and refuses a stale token."""

    def __init__(self) -> None:
        self.inside: list[KeyLock] = []
        self.highest = 0

    def enter(self, lock: KeyLock) -> None:
        others = [other for other in self.inside if other is not lock and other.is_valid]
        assert not others, f"{lock.fencing_token} came while {[other.fencing_token for other in others]} had it"
        assert lock.fencing_token > self.highest
        self.highest = lock.fencing_token
        self.inside.append(lock)


def test_locks_that_are_cancelled_at_any_moment_are_free():
    """After a cancelled `get_lock`, `release_lock` or write, the key has no owner and no queue, though the client stays."""

    async def main(hosts: str) -> None:
        async with (
            synod.connect(hosts) as cell,
            AsyncDistributedSystem([lambda request: asyncio.sleep(0.002)], cell) as system,
        ):
            for moment in moments():
                await cancelled_after(moment, system.process_request(Request("write", "k")))
            for moment in moments():
                got = asyncio.ensure_future(system.get_lock("k"))
                await cancelled_after(moment, got)
                if not got.cancelled() and got.result():
                    await cancelled_after(moment, system.release_lock("k"))

            async def nobody() -> bool:
                return await cell.children(lock_path("k")) == []

            await quiet(nobody, "an empty queue")

    assert run(lambda world: world.process(main, world.hosts), seed=1, plan=CALM, seconds=1).violation is None


@pytest.mark.slow
@pytest.mark.parametrize("seeds", SEEDS)
def test_a_key_has_one_owner_among_faults(seeds):
    """Processes pause, are cut off and give up. No two of them believe that they hold a key, and in the end it is free."""

    def scenario(world: Simulation) -> None:
        register = Register()

        async def worker(hosts: str) -> None:
            async with (
                synod.connect(hosts, session_timeout_ms=2_000) as cell,
                AsyncDistributedSystem([write], cell) as system,
            ):
                for turn in range(12):
                    if turn % 3 == 0:
                        await cancelled_after(world.rng.random(), system.process_request(Request("write", "k")))
                    elif lock := await system.get_lock("k", timeout=2.0):
                        register.enter(lock)
                        await asyncio.sleep(world.rng.random() * 0.2)
                        await system.release_lock("k")
                        register.inside.remove(lock)
                    await asyncio.sleep(0.1)

                async def nobody() -> bool:
                    with contextlib.suppress(synod.SynodError):
                        if await cell.exists(lock_path("k")) is None:
                            return True  # the cell deletes the empty directory of a lock
                        names = await cell.children(lock_path("k"))
                        stats = [await cell.exists(f"{lock_path('k')}/{name}") for name in names]
                        return cell.session_id not in [stat.ephemeral_owner for stat in stats if stat]
                    return False

                await quiet(nobody, "the end of what this client had")

        async def write(_request: object) -> None:
            assert fencing_token()
            await asyncio.sleep(0.05)

        for _ in range(3):
            world.process(worker, world.hosts)

    check(scenario, seeds=seeds, plan=UNSTEADY, seconds=10)


def test_every_timeout_holds_while_the_cell_does_not_answer():
    """Each public call with a timeout returns in time, also if the outage begins with the call."""
    lateness: dict[str, float] = {}

    async def main(hosts: str, me: list[Process]) -> None:
        async with contextlib.AsyncExitStack() as stack:
            cell = await stack.enter_async_context(synod.connect(hosts, session_timeout_ms=60_000))
            calls: dict[str, tuple[float, Callable[[], Awaitable[object]]]] = {}
            for seconds in (0.0, 0.5, 5.0):
                system = AsyncDistributedSystem([lambda request: None], cell, lock_timeout=seconds)
                await stack.enter_async_context(system)
                keyed = KeyedRequests(never, cell, key=lambda scope: "k", namespace="n", lock_timeout=seconds)
                calls |= {
                    f"get_lock(timeout={seconds})": (seconds, partial(system.get_lock, "k", timeout=seconds)),
                    f"get_lock, lock_timeout={seconds}": (seconds, partial(system.get_lock, "k")),
                    f"write, lock_timeout={seconds}": (seconds, partial(system.process_request, Request("write", "k"))),
                    f"KeyedRequests, lock_timeout={seconds}": (seconds, partial(keyed, PUT, Caller().receive, nothing)),
                }
            held = await system.get_lock("held")
            calls["release_lock"] = (0.0, partial(system.release_lock, held))
            me[0].cut(1_000)
            loop = asyncio.get_running_loop()
            for name, (seconds, call) in calls.items():
                began = loop.time()
                await call()
                lateness[name] = loop.time() - began - seconds

    def scenario(world: Simulation) -> None:
        me: list[Process] = []
        me.append(world.process(main, world.hosts, me))

    assert run(scenario, seed=1, plan=CALM, seconds=60).violation is None
    assert len(lateness) == 13
    assert {name: late for name, late in lateness.items() if late > 1.6} == {}


PUT: dict[str, Any] = {"type": "http", "method": "PUT", "path": "/", "headers": []}


class Caller:
    """A client that has sent its body and stays connected."""

    def __init__(self) -> None:
        self.has_sent = False

    async def receive(self) -> dict[str, Any]:
        if self.has_sent:
            await asyncio.Event().wait()
        self.has_sent = True
        return {"type": "http.request", "body": b"", "more_body": False}


async def nothing(_message: object) -> None:
    pass


async def never(_scope: object, _receive: object, _send: object) -> None:
    raise AssertionError("the application was called without a lock")


def test_a_drain_during_an_outage_is_done_after_it():
    """`drain` raises because it is not confirmed. Clients see it as soon as the cell is back, in the same session."""
    weights: list[list[int]] = []

    async def main(hosts: str, me: list[Process]) -> None:
        async with (
            synod.connect(hosts, timeout=2, session_timeout_ms=30_000) as cell,
            Registration(cell, "orders", URL) as registration,
        ):
            me[0].cut(4)
            with pytest.raises(synod.OutcomeUnknown):
                await registration.drain()
            await asyncio.sleep(10)
            async with Discovery(cell, "orders") as discovery:
                weights.append([endpoint.weight for endpoint in discovery.view])

    def scenario(world: Simulation) -> None:
        me: list[Process] = []
        me.append(world.process(main, world.hosts, me))

    assert run(scenario, seed=1, plan=CALM, seconds=5).violation is None
    assert weights == [[0]]
