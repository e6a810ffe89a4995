"""A worker logs where a read hangs, but does not flood its log with reads that are long by design."""

import asyncio

import pytest

from framework.distributed_system.workers.simulated_workers import result_of, simulate, work

pytestmark = pytest.mark.slow


def reports(caplog):
    return [message for message in caplog.messages if "the handler of a read" in message]


def test_hung_reads_share_one_message_that_shows_where_they_are(caplog):
    async def test(deployment):
        await deployment.add_workers(1, concurrency=5, operations=["prices", "stock"])
        caller = await deployment.caller()
        for _ in range(4):
            await result_of(caller.process_request(work("read", "k", 1000, "prices"), timeout=5))
        await result_of(caller.process_request(work("read", "k", 1000, "stock"), timeout=5))
        await asyncio.sleep(30)
        assert not reports(caplog)
        await asyncio.sleep(100)
        prices, stock = reports(caplog)
        assert "of the operation 'prices' has run for 60 s, and its caller has given up." in prices
        assert "await asyncio.sleep(request.value)" in prices
        assert "'stock'" in stock
        await asyncio.sleep(800)
        assert ["3 such reads are overdue" in message for message in reports(caplog)] == [False, False, True]

    simulate(test, seconds=1200)


def test_reads_that_are_always_long_are_logged_once_and_a_longer_one_again(caplog):
    async def test(deployment):
        await deployment.add_workers(1, concurrency=2, session_timeout_ms=40_000)
        caller = await deployment.caller(session_timeout_ms=40_000)
        for seconds in (200, 300, 250, 300, 200):
            assert all(await asyncio.gather(*(caller.process_request(work("read", "k", seconds)) for _ in range(2))))
        assert len(reports(caplog)) == 1
        assert await caller.process_request(work("read", "k", 700))
        assert len(reports(caplog)) == 2

    simulate(test, seconds=2100)


def test_a_long_read_does_not_hide_a_later_one_whose_caller_gives_up(caplog):
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        assert await caller.process_request(work("read", "k", 700))
        await result_of(caller.process_request(work("read", "k", 100), timeout=5))
        await asyncio.sleep(60)
        assert ["has given up" in message for message in reports(caplog)] == [False, True]

    simulate(test, seconds=900)
