"""A call that creates ephemerals is cancelled, and its answer is lost: its znodes go, and those of other calls stay."""

import asyncio
import contextlib

import pytest

import synod
from client.recipes.recipes_world import in_calm_world


def left_after(story) -> list[bytes]:
    """Run a story with a client and a function that cuts it off; return the data of the znodes below `/m` after it."""
    left = []

    async def main(hosts, world):
        async def cut():
            for _ in range(3):  # the requests are on their way then
                await asyncio.sleep(0)
            next(iter(world.processes.values())).cut(0.3)

        async with synod.connect(hosts) as cell:
            await cell.create("/m")
            session_id = cell.session_id
            await story(cell, cut)
            await asyncio.sleep(10)
            assert cell.session_id == session_id
            assert (await cell.exists("/m")).cversion, "nothing has reached the cell"
            left.extend([(await cell.get(f"/m/{name}"))[0] for name in await cell.children("/m")])

    in_calm_world(main)
    return left


def creating(cell, data):
    return asyncio.create_task(cell.create("/m/w-", data, ephemeral=True, sequential=True))


async def reconnected(cell):
    suspended = asyncio.Event()
    cell.add_listener(lambda _state: suspended.set())
    await suspended.wait()
    await cell.wait_connected()


def test_the_lost_connection_may_be_what_cancels_the_call():
    """So it is in a task group, where the error of one call cancels the others."""

    async def story(cell, cut):
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(cell.set("/m", b""))
                group.create_task(cell.create("/m/me", ephemeral=True))
                await cut()

    assert left_after(story) == []


def test_the_answer_may_come_between_the_timeout_and_the_cancellation():
    """Two calls of a task group time out together, and the process stands still in one of the turns around that."""
    left = []
    for turns in range(7):

        async def main(hosts, world, turns=turns):
            async with synod.connect(hosts) as cell:
                await cell.create("/m")
                with contextlib.suppress(ExceptionGroup):
                    async with asyncio.TaskGroup() as group:
                        group.create_task(cell.set("/m", b"", timeout=0))
                        creates = group.create_task(cell.create("/m/me", ephemeral=True, timeout=0))
                        for _ in range(turns):
                            await asyncio.sleep(0)
                        next(iter(world.processes.values())).pause(0.1)
                await asyncio.sleep(5)
                if creates.cancelled():
                    left.append(await cell.children("/m"))

        in_calm_world(main)
    assert left
    assert not any(left)


def test_a_znode_that_was_created_without_data_is_recognized():
    async def story(cell, cut):
        cancelled = creating(cell, None)
        await cut()
        cancelled.cancel()

    assert left_after(story) == []


@pytest.mark.parametrize("round_trips", range(4))
def test_another_znode_of_the_prefix_may_be_deleted_during_the_search(round_trips):
    async def story(cell, cut):
        other = await creating(cell, b"other")
        cancelled = creating(cell, b"cancelled")
        await cut()
        cancelled.cancel()
        await reconnected(cell)
        for _ in range(round_trips):
            await cell.exists("/m")
        await cell.delete(other)

    assert left_after(story) == []


def test_a_transaction_may_have_several_of_one_prefix():
    async def story(cell, cut):
        change = cell.transaction()
        for data in (b"first", b"second"):
            change.create("/m/w-", data, ephemeral=True, sequential=True)
        cancelled = asyncio.create_task(change.commit())
        await cut()
        cancelled.cancel()

    assert left_after(story) == []


def test_the_znode_of_a_caller_that_was_told_of_the_doubt_stays():
    async def story(cell, cut):
        cancelled, told = creating(cell, b"cancelled"), creating(cell, b"told")
        await cut()
        cancelled.cancel()
        with pytest.raises(synod.OutcomeUnknown):
            await told

    assert left_after(story) == [b"told"]


def test_the_znode_of_an_earlier_call_with_an_unknown_outcome_stays():
    """Its caller reads, finds the znode, and counts on it."""

    async def story(cell, cut):
        first = asyncio.create_task(cell.create("/m/me", b"same", ephemeral=True, timeout=0.05))
        await cut()
        with pytest.raises(synod.OutcomeUnknown):
            await first
        cancelled = asyncio.create_task(cell.create("/m/me", b"same", ephemeral=True))
        await asyncio.sleep(0.05)
        cancelled.cancel()

    assert left_after(story) == [b"same"]


@pytest.mark.parametrize("give_back", [True, False])
def test_the_znode_of_a_later_call_stays(give_back):
    """The cancelled request never arrives."""

    async def story(cell, cut):
        await cut()
        cancelled = asyncio.create_task(cell.create("/m/me", b"same", ephemeral=True))
        await asyncio.sleep(0.1)
        cancelled.cancel()
        await reconnected(cell)
        await cell.create_stat("/m/me", b"same", ephemeral=True, give_back=give_back)

    assert left_after(story) == [b"same"]
