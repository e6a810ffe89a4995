"""Barriers: no client passes too early, and none waits without end."""

import asyncio
import random
from functools import partial

import pytest

from _waiting import wait_until
from client.client_systems import expire, left_in, wait_for_children
from client.recipes.recipes_world import in_calm_world
from synod.base import BadArguments, LocalProtocolError, OperationTimeout, SessionExpired
from synod.client import Unavailable, connect
from synod.recipes import Barrier, DoubleBarrier

# -- Barrier ----------------------------------------------------------------------------------------------


async def test_a_barrier_blocks_all_clients_until_it_is_removed(hosts, client, root):
    """Several clients wait, and none goes on before the barrier is removed."""
    keeper, *cells = [await client(hosts) for _ in range(3)]
    barrier = Barrier(keeper, f"{root}/deep/barrier")
    assert await barrier.wait()
    assert await barrier.create()
    assert not await barrier.create()
    assert not await barrier.wait(timeout=0.05)
    waiting = [asyncio.create_task(Barrier(cell, barrier.path).wait()) for cell in cells]
    await wait_until(lambda: all(len(cell._session.watches) == 1 for cell in cells), "the watches")
    assert not any(task.done() for task in waiting)
    assert await barrier.remove()
    assert await asyncio.gather(*waiting) == [True, True]
    assert not await barrier.remove()


async def test_waiting_at_a_barrier_outlives_connection_and_session(local_hosts, relay, client, root):
    """The wait goes on after both were lost, and ends even if the barrier was removed in that time."""
    keeper, cell = await client(local_hosts), await client(relay.hosts)
    barrier = Barrier(keeper, root)
    await barrier.create()
    waiting = asyncio.create_task(Barrier(cell, root).wait())
    await wait_until(lambda: len(cell._session.watches) == 1, "the watch")
    await expire(cell, local_hosts)
    await wait_until(lambda: len(cell._session.watches) == 1, "the watch in the new session")
    assert not waiting.done()
    relay.cut()
    await wait_until(lambda: cell.state == "suspended", "the loss")
    await barrier.remove()
    relay.mend()
    assert await waiting


# -- DoubleBarrier ----------------------------------------------------------------------------------------


async def test_members_enter_together_and_leave_together_round_after_round(hosts, client, root):
    """Three members go through four rounds without a pause, and none is a round ahead of another."""
    entered, left = [], []

    async def work(number):
        barrier = DoubleBarrier(await client(hosts), root, 3)
        for turn in range(4):
            assert await barrier.enter()
            assert barrier.inside
            entered.append(turn)
            assert left.count(turn) == 0
            assert entered.count(turn + 1) == 0
            assert await barrier.leave()
            assert entered.count(turn) == 3
            left.append(turn)

    await asyncio.wait_for(asyncio.gather(*map(work, range(3))), 30)
    assert sorted(left) == [turn for turn in range(4) for _ in range(3)]
    assert await left_in(await client(hosts), root) == []


async def test_no_member_enters_before_the_last_one_has_arrived(local_hosts, client, root):
    """Two of three wait, and a member that gives up is not counted any more."""
    cells = [await client(local_hosts) for _ in range(3)]
    members = [DoubleBarrier(cell, root, 3) for cell in cells]
    first = asyncio.create_task(members[0].enter())
    await wait_for_children(cells[0], root, 1)
    assert not await members[1].enter(timeout=0.05)
    assert len(await cells[0].children(root)) == 1
    assert not members[1].inside
    second = asyncio.create_task(members[1].enter())
    await wait_for_children(cells[0], root, 2)
    assert not first.done()
    assert await members[2].enter()
    assert await asyncio.gather(first, second) == [True, True]
    assert not await members[0].leave(timeout=0.05)


async def test_a_member_that_was_disconnected_when_the_round_began_still_enters(local_hosts, relay, client, root):
    """The others are already leaving when it reconnects: it enters, and does not block them."""
    slow, fast = await client(relay.hosts), await client(local_hosts)
    one, other = DoubleBarrier(slow, root, 2), DoubleBarrier(fast, root, 2)
    entering = asyncio.create_task(one.enter())
    await wait_until(lambda: len(slow._session.watches) == 1, "the watch")
    relay.cut()
    await wait_until(lambda: slow.state == "suspended", "the loss")
    assert await other.enter()
    leaving = asyncio.create_task(other.leave())
    await wait_for_children(fast, root, 2)  # the slow member and `ready`: the fast one has left
    assert not leaving.done()
    relay.mend()
    assert await asyncio.wait_for(entering, 10)
    assert await one.leave()
    assert await asyncio.wait_for(leaving, 10)


async def test_a_ready_left_by_a_crash_starts_no_round(local_hosts, client, root):
    """All members of a round died inside: the next round counts from the beginning."""
    dead = [await client(local_hosts) for _ in range(2)]
    await asyncio.gather(*(DoubleBarrier(cell, root, 2).enter() for cell in dead))
    for cell in dead:
        await cell.close()
    cells = [await client(local_hosts) for _ in range(2)]
    assert await cells[0].children(root) == ["ready"]
    members = [DoubleBarrier(cell, root, 2) for cell in cells]
    assert not await members[0].enter(timeout=0.2)
    assert await asyncio.gather(*(member.enter() for member in members)) == [True, True]
    assert await asyncio.gather(*(member.leave() for member in members)) == [True, True]
    assert await left_in(cells[0], root) == []


async def test_a_member_that_dies_inside_does_not_block_the_others(hosts, client, root):
    """Leaving waits only for members whose session lives."""
    dying, cell = await client(hosts), await client(hosts)
    one = DoubleBarrier(cell, root, 2)
    entering = asyncio.create_task(one.enter())
    await DoubleBarrier(dying, root, 2).enter()
    await entering
    leaving = asyncio.create_task(one.leave())
    await asyncio.sleep(0)
    await dying.close()
    assert await asyncio.wait_for(leaving, 10)


async def test_a_waiting_member_whose_session_ends_gets_an_error(local_hosts, client, root):
    """It is not inside, is not counted, and may enter again."""
    cell, other = await client(local_hosts), await client(local_hosts)
    barrier = DoubleBarrier(cell, root, 2)
    entering = asyncio.create_task(barrier.enter())
    await wait_until(lambda: len(cell._session.watches) == 1, "the watch")
    await expire(cell, local_hosts)
    with pytest.raises(SessionExpired, match="not inside"):
        await entering
    directory = await other.exists(root)
    assert directory is None or not directory.children_count  # the cell deletes it when it is empty
    again = asyncio.create_task(barrier.enter())
    assert await DoubleBarrier(other, root, 2).enter()
    assert await again


async def test_a_member_enters_once(local_hosts, client, root):
    """Entering twice, or leaving without having entered, raises an error."""
    barrier = DoubleBarrier(await client(local_hosts), root, 1)
    with pytest.raises(LocalProtocolError, match="not entered"):
        await barrier.leave()
    async with barrier:
        with pytest.raises(LocalProtocolError, match="already entered"):
            await barrier.enter()
    assert not barrier.inside
    with pytest.raises(ValueError, match="at least one"):
        DoubleBarrier(None, root, 0)


async def test_a_cancelled_member_leaves_nothing_behind(local_hosts, client, root):
    """The others still wait for a complete round."""
    cell, direct = await client(local_hosts), await client(local_hosts)
    entering = asyncio.create_task(DoubleBarrier(cell, root, 2).enter())
    await wait_for_children(direct, root, 1)
    entering.cancel()
    await wait_for_children(direct, root, 0)


# -- which members are counted ----------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(12))
def test_a_member_that_times_out_is_either_in_the_round_or_not(seed):
    """It gives up just as the last one arrives: all members must get the same result."""
    entered = {}

    async def member(hosts, _world, name, after, seconds):
        async with connect(hosts) as cell:
            await cell.ensure_path("/barrier")
            await asyncio.sleep(after)
            entered[name] = await DoubleBarrier(cell, "/barrier", 3).enter(timeout=seconds)
            await asyncio.sleep(5)

    in_calm_world(
        partial(member, name="a", after=1, seconds=1.0 + random.Random(seed).random() * 0.02),
        partial(member, name="b", after=1, seconds=10),
        partial(member, name="c", after=2, seconds=10),
        seed=seed,
    )
    assert len(set(entered.values())) == 1, entered


async def test_a_member_that_was_started_again_counts_once(local_hosts, client, root):
    """Its old znode still exists, but with an identifier it is known to be the same member."""
    cells = [await client(local_hosts) for _ in range(4)]
    former, again, other, last = (
        DoubleBarrier(cell, root, 3, identifier=name) for cell, name in zip(cells, "aabc", strict=True)
    )
    dead = asyncio.create_task(former.enter())
    await wait_for_children(cells[0], root, 1)
    dead.cancel()  # as after a kill: its znode stays
    cells[0].run_in_background = lambda work: work.close()
    await asyncio.gather(dead, return_exceptions=True)
    tasks = [asyncio.create_task(again.enter()), asyncio.create_task(other.enter())]
    await wait_for_children(cells[1], root, 3)
    await cells[2].sync(root)
    assert not any(task.done() for task in tasks)
    assert await last.enter()
    assert await asyncio.gather(*tasks) == [True, True]


async def test_members_that_share_an_identifier_are_counted_each(local_hosts, client, root):
    """Each of them is alive, and confirms its znode."""
    members = [DoubleBarrier(await client(local_hosts), root, 4, identifier="worker") for _ in range(4)]
    for _ in range(2):
        assert await asyncio.wait_for(asyncio.gather(*(member.enter() for member in members)), 20) == [True] * 4
        assert await asyncio.gather(*(member.leave() for member in members)) == [True] * 4


async def test_an_unreachable_cell_is_not_reported_as_a_barrier(local_hosts, relay, client, root):
    """Nor does a double barrier return False while the others may have begun a round with this member."""
    cell = await client(relay.hosts)
    assert await Barrier(cell, root).wait(timeout=0)
    relay.cut()
    with pytest.raises(Unavailable, match="may or may not exist"):
        await Barrier(cell, root).wait(timeout=0.05)
    with pytest.raises(OperationTimeout, match="not inside"):
        await DoubleBarrier(cell, f"{root}-double", 2).enter(timeout=0.05)
    with pytest.raises(BadArguments, match="root"):
        Barrier(cell, "/")


def test_a_member_that_was_paused_beyond_its_session_is_not_let_in():
    """It hears of a round that is over, which looks like one of kazoo's."""

    async def paused(hosts, _world):
        async with connect(hosts, session_timeout_ms=2_000) as cell:
            with pytest.raises(SessionExpired):
                await DoubleBarrier(cell, "/round", 2).enter()

    async def other(hosts, world):
        async with connect(hosts) as cell:
            await asyncio.sleep(1)
            next(process for process in world.processes.values() if process.name == "process-0").pause(8)
            async with DoubleBarrier(cell, "/round", 2):
                pass
            await asyncio.sleep(10)

    in_calm_world(paused, other)
