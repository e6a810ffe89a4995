"""The whole cell is down for longer than a lease: what was held is lost, and its session lives on.

Other clients must not wait for a program that knows of the loss, and must wait for one that may still work.
"""

import asyncio
import contextlib

import pytest

from client.recipes.recipes_world import in_calm_world
from synod.base import LockLost
from synod.client import Cell, connect
from synod.recipes import Election, Lock, Queue, ReadLock, Semaphore, WriteLock

SESSION_S = 4


def lock_of(kind, *arguments):
    async def take(cell):
        lock = kind(cell, "/held", *arguments)
        return lock if await lock.acquire(blocking=False) else None

    return take


async def take_item(cell):
    queue = Queue(cell, "/held")
    if not await queue.size():
        await queue.put(b"work")
    return await queue.take(timeout=0)


async def claim_run(cell):
    return await cell.claim("/held", due=1_000.0, again=True)


KINDS = {
    "lock": (lock_of(Lock), lock_of(Lock)),
    "election": (lock_of(Election), lock_of(Election)),
    "read lock": (lock_of(ReadLock), lock_of(WriteLock)),
    "write lock": (lock_of(WriteLock), lock_of(ReadLock)),
    "semaphore": (lock_of(Semaphore, 1), lock_of(Semaphore, 1)),
    "queue item": (take_item, take_item),
    "run": (claim_run, claim_run),
}
"""How one client takes something, and how another one tries to take it from the first."""


def check(held):
    with pytest.raises(LockLost):
        held.check()


QUESTIONS = {
    "held": lambda held: getattr(held, "held", None) or held.is_valid,
    "is_valid": lambda held: held.is_valid,
    "lost": lambda held: held.lost.is_set(),
    "check": check,
}


async def outage(world, *cells):
    """Stop the cell for longer than a lease; the sessions survive that."""
    sessions = [cell.session_id for cell in cells]
    (machine,) = world.machines.values()
    machine.kill(power_cut=False)
    await asyncio.sleep(SESSION_S + 1)
    world.after(0, "restart", machine.id)
    for cell in cells:
        await cell.wait_connected()
    assert [cell.session_id for cell in cells] == sessions


def with_two_clients(story):
    async def main(hosts, world):
        async with contextlib.AsyncExitStack() as stack:
            cells = [
                await stack.enter_async_context(connect(hosts, session_timeout_ms=SESSION_S * 1_000)) for _ in "ab"
            ]
            await story(world, *cells)

    in_calm_world(main)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("question", QUESTIONS)
@pytest.mark.parametrize("kind", KINDS)
def test_it_passes_on_a_session_timeout_after_the_program_has_learned_of_the_loss(kind, question, caplog):
    """As in `if lock.held: await lock.release()`. A later release by the program takes nothing from the next holder."""
    take, take_over = KINDS[kind]

    async def story(world, one, other):
        held = await take(one)
        await outage(world, one, other)
        QUESTIONS[question](held)
        await asyncio.sleep(SESSION_S - 0.5)
        assert await take_over(other) is None
        await asyncio.sleep(1)
        following = await take_over(other)
        assert following is not None
        assert following.fencing_token > held.fencing_token
        await held.release()
        await asyncio.sleep(SESSION_S)
        assert following.is_valid
        assert await take(one) is None

    with_two_clients(story)
    assert sum("was lost and not released" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("kind", KINDS)
def test_it_stays_with_a_program_that_has_not_asked(kind):
    """A program in `try: work() finally: release()` still works. It has asked only while the answer was Yes."""
    take, take_over = KINDS[kind]

    async def story(world, one, other):
        held = await take(one)
        assert held.is_valid
        held.check()
        await outage(world, one, other)
        await asyncio.sleep(10 * SESSION_S)
        assert await take_over(other) is None
        await held.release()
        await asyncio.sleep(0.5)
        assert await take_over(other) is not None

    with_two_clients(story)


@pytest.mark.parametrize("kind", KINDS)
def test_it_passes_on_when_the_program_drops_it(kind):
    """Nothing can release it any more."""
    take, take_over = KINDS[kind]

    async def story(world, one, other):
        held = await take(one)
        await outage(world, one, other)
        del held
        await asyncio.sleep(0.5)
        assert await take_over(other) is not None

    with_two_clients(story)


@pytest.mark.parametrize("is_always_released", [False, True])
def test_a_program_that_waits_for_the_loss_learns_of_it(is_always_released):
    """It has asked for the event before it acquired the lock. If it says that it will release, the lock waits for that."""

    async def story(world, one, other):
        lock = one.lock("/held")
        lock.is_always_released = is_always_released
        lost = lock.lost
        await lock.acquire()
        await outage(world, one, other)
        assert lost.is_set()
        assert await other.lock("/held").acquire(timeout=2 * SESSION_S) != is_always_released

    with_two_clients(story)


def test_a_lock_that_is_acquired_again_is_not_given_up(caplog):
    """The time for the release ends while the same object holds the lock again."""

    async def story(world, one, other):
        lock = one.lock("/held")
        await lock.acquire()
        await outage(world, one, other)
        assert not lock.held
        await lock.acquire()
        assert not await other.lock("/held").acquire(timeout=3 * SESSION_S)
        assert lock.held

    with_two_clients(story)
    assert "not released" not in caplog.text


@pytest.mark.parametrize("kind", ["queue item", "run"])
@pytest.mark.parametrize("late_ms", [0, 0.1, 0.4, 1])
def test_a_release_beside_the_clients_own_sends_no_second_delete(kind, late_ms, monkeypatch):
    """The znode of the next holder has the same path, and may be created between two deletes."""
    take, _ = KINDS[kind]
    under_way = []

    def alone(name):
        send = getattr(Cell, name)

        async def counted(*arguments, **options):
            assert not under_way
            under_way.append(name)
            try:
                return await send(*arguments, **options)
            finally:
                under_way.pop()

        monkeypatch.setattr(Cell, name, counted)

    async def story(world, one, other):
        held = await take(one)
        await outage(world, one, other)
        assert not held.is_valid
        for name in ("sync", "delete", "multi") if kind == "queue item" else ("exists", "delete", "multi"):
            alone(name)
        await asyncio.sleep(SESSION_S + late_ms / 1_000)
        await held.release()

    with_two_clients(story)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("kind", KINDS)
def test_a_loss_that_the_program_was_told_of_is_final(kind):
    """The process was paused past its lease, and the answer to a ping waits in its socket: that renews nothing now."""
    take, take_from_it = KINDS[kind]

    async def main(hosts, world):
        async with connect(hosts, session_timeout_ms=SESSION_S * 1_000) as cell:
            await asyncio.sleep(3)
            held = await take(cell)
            await asyncio.sleep(3)
            while not cell._session._alive.pings:  # noqa: ASYNC110 -- virtual time
                await asyncio.sleep(0.00002)
            next(iter(world.processes.values())).pause((cell.lease_deadline - cell.now()) / 1e6 + 0.01)
            await asyncio.sleep(0)
            assert not held.is_valid
            session_id = cell.session_id
            await asyncio.sleep(SESSION_S + 1)
            assert (held.is_valid, cell.session_id) == (False, session_id)
            async with connect(hosts) as other:
                assert await take_from_it(other) is not None

    in_calm_world(main)
