"""Nothing starves: transactions that collide take turns, and all others do not. The times are virtual."""

import asyncio
import itertools

import pytest

import synod
from framework.service.shop_world import until
from framework.tables.turns_world import NAME, Account, among, deposit, simulate
from synod.framework.tables.contention._turns import key_item
from synod.sim import Process

pytestmark = pytest.mark.slow


def adding(table="accounts"):
    """Return a handler that adds a new record, and so never loses."""
    names = itertools.count()

    async def handler(instance):
        await getattr(instance, table).add(Account(f"new-{next(names)}"))

    return handler


def test_a_popular_record_wastes_few_runs_and_its_turns_end():
    claims = []

    async def script(bank):
        for label, handler, options in (
            ("before", adding(), {"every_s": 0.05}),
            ("popular", deposit("a"), {"callers": 8}),
            *[("after", deposit("a"), {"at": [0], "every_s": 0.1})] * 2,
        ):
            bank.keep_calling(label, handler, **options)
            await asyncio.sleep(1.0 if label == "after" else 0.5)
            await bank.stop()
            claims.append(await bank.claims())

    bank = simulate(script)
    assert sorted(call.result for call in bank.calls["popular"]) == [*range(1, len(bank.calls["popular"]) + 1)]
    assert bank.runs("popular") < 1.4
    assert claims[0] == (0, 0) < claims[1]
    assert claims[3] == claims[2] == (claims[2][0], 0)


def test_transfers_among_few_records_share_their_turns():
    async def script(bank):
        bank.keep_calling("transfer", among("abcd", 2), callers=5)
        await asyncio.sleep(1.5)
        await bank.stop()

    assert simulate(script).runs("transfer") < 1.45


def test_a_line_that_outlasts_a_claim_keeps_its_order():
    """Each round of all callers takes 2.4 s."""

    async def script(bank):
        bank.keep_calling("popular", deposit("a", seconds=0.1), callers=8)
        await asyncio.sleep(8)
        await bank.stop()

    bank = simulate(script)
    assert bank.runs("popular") < 1.7
    assert bank.slowest("popular") < 5


@pytest.mark.parametrize("seconds", [0.5, 3])
def test_a_slow_transaction_on_a_busy_record_runs_at_most_twice(seconds):
    async def script(bank):
        bank.keep_calling("rival", deposit("a"), every_s=0.1, at=[1, 2])
        bank.keep_calling("other", deposit("b"), every_s=0.3, at=[0])
        for _ in range(4 if seconds < 1 else 1):
            await bank.once("slow", deposit("a", seconds=seconds))
        await bank.stop()

    bank = simulate(script)
    assert 1 < bank.runs("slow") <= 2
    assert bank.runs("rival") < 1.5
    assert bank.slowest("rival") < 1.5 * seconds
    assert bank.slowest("other") < 0.1


def test_a_transaction_that_is_too_slow_for_a_turn_fails_and_delays_nobody():
    async def script(bank):
        bank.keep_calling("rival", deposit("a"), every_s=0.5, at=[1])
        await bank.once("slow", deposit("b", "a", seconds=11))
        await bank.stop()
        await bank.once("later", deposit("b"))

    bank = simulate(script)
    [call] = bank.calls["slow"]
    assert (type(call.error), call.runs) == (synod.Unavailable, 2)
    assert "changed /accounts/a while this transaction ran for 11.0 s. Nothing was saved." in str(call.error)
    assert bank.calls["later"][0].result == 1
    assert bank.slowest("rival") < 0.1


def checking(name, seconds):
    """Return a handler that only reads an account, as a permission check does, and then adds another."""
    add = adding()

    async def handler(instance):
        await instance.accounts.get(name)
        await asyncio.sleep(seconds)
        await add(instance)

    return handler


def test_a_slow_writer_blocks_no_reader_even_in_its_turn():
    async def script(bank):
        bank.keep_calling("reader", checking("a", 0), every_s=0.25, at=[0])
        bank.keep_calling("writer", deposit("a", seconds=8), at=[0])
        await asyncio.sleep(1)  # simulated: the writer has read, and is far from its commit
        await bank.once("rival", deposit("a"), at=1)
        await bank.stop()
        bank.keep_calling("reader", checking("a", 0), every_s=0.25, at=[0])
        bank.keep_calling("rival", deposit("a"), callers=2, every_s=0.05, at=[0, 1])
        await asyncio.sleep(0.3)
        await bank.once("writer in a turn", deposit("a", seconds=2))
        await bank.stop()

    bank = simulate(script)
    assert bank.runs("writer") == bank.runs("writer in a turn") == 2
    # A reader that has lost twice to the rivals takes a turn itself, and that turn can be behind the writer's.
    assert max(call.seconds for call in bank.calls["reader"] if call.runs <= 2) < 1 < bank.slowest("rival")


def test_readers_of_a_changing_record_do_not_wait_for_each_other():
    """One at a time, the readers of one instance would take 2.4 s."""

    async def script(bank):
        bank.keep_calling("reader", checking("a", 0.2), callers=12, at=[0])
        bank.keep_calling("writer", deposit("a"), every_s=0.15, at=[1])
        await asyncio.sleep(2)
        await bank.stop()

    bank = simulate(script)
    assert 1 < bank.runs("reader") <= 3
    assert max(bank.slowest("reader"), bank.slowest("writer")) < 1


def test_queries_commit_beside_500_writes_per_second():
    """The writes change the result of `count`, but not that of `first`."""
    slots, add = itertools.count(), adding()

    async def book(instance):
        if not await instance.accounts.first(slot=(slot := next(slots))):
            await instance.accounts.add(Account(f"booking-{slot}", slot=slot))

    async def number(instance):
        count = await instance.accounts.count()
        await add(instance)
        return count

    async def script(bank):
        for label, handler in (("book", book), ("number", number)):
            await bank.once("index", handler)
            bank.keep_calling("write", add, callers=10, every_s=0.06)
            bank.keep_calling(label, handler, at=[0, 1])
            await asyncio.sleep(0.7)
            await bank.stop()

    bank = simulate(script)
    assert bank.runs("book") == bank.runs("write") == 1
    assert 1 < bank.runs("number") < 4
    assert len({call.result for call in bank.calls["number"]}) == len(bank.calls["number"])
    assert max(map(bank.slowest, ("book", "number", "write"))) < 0.4


def test_500_records_commit_at_once_beside_new_records_that_expire():
    async def batch(instance):
        for account in await asyncio.gather(*(instance.account(str(number)) for number in range(500))):
            account.balance += 1
        await asyncio.sleep(0.3)

    async def script(bank):
        bank.keep_calling("login", adding("sessions"), every_s=0.075)
        bank.keep_calling("small", adding(), every_s=0.075)
        for _ in range(2):
            await bank.once("batch", batch)
        await bank.stop()
        assert await bank.claims() == (0, 0)

    bank = simulate(script)
    assert bank.runs("batch") == bank.runs("login") == bank.runs("small") == 1
    assert max(bank.slowest("login"), bank.slowest("small")) < 0.1


@pytest.mark.parametrize("fault", [Process.kill, lambda process: process.pause(30)], ids=["killed", "frozen"])
def test_others_wait_less_than_a_second_for_a_holder_that_has_stopped(fault):
    async def script(bank):
        async def victim(instance):
            await deposit("a")(instance)
            if bank.world.now > began + 0.3 and not stopped:
                stopped.append(True)
                await asyncio.sleep(0.2)

        began, stopped = bank.world.now, []
        bank.keep_calling("victim", victim, callers=3, every_s=0.05, at=[0])
        bank.keep_calling("rival", deposit("a", seconds=0.01), callers=3, every_s=0.05, at=[1, 2])
        await until(lambda: stopped)
        fault(bank.processes[0])
        await asyncio.sleep(1)
        await bank.stop(but=0)

    bank = simulate(script)
    assert bank.runs("rival") < 1.5
    assert 0.4 < bank.slowest("rival") < 1


def test_an_instance_follows_the_claims_again_after_it_has_lost_its_connection():
    async def script(bank):
        await bank.once("first", deposit("a"))
        bank.processes[0].cut(0.2)
        await asyncio.sleep(2)  # simulated: it has reconnected
        await bank.cell.create(f"/state/{NAME}/turns/other-700-{key_item('/accounts/a')}-", sequential=True)
        await asyncio.sleep(0.1)  # simulated: the event has arrived
        await bank.once("gives way", deposit("a"))

    assert 0.5 < simulate(script).slowest("gives way") < 0.8
