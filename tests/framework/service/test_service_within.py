"""`lazy_timeout` limits the time of an awaitable as `asyncio.timeout` does."""

import asyncio

import pytest

from synod.framework.http.asgi._lazy_timeout import lazy_timeout


async def test_what_need_not_wait_gets_no_timer(monkeypatch):
    """The saving is the reason for this function."""

    async def ready() -> int:
        return 7

    monkeypatch.setattr(asyncio, "timeout", None)
    assert await lazy_timeout(1.0, ready()) == 7


async def test_a_coroutine_resumes_after_each_wait():
    """Results and errors reach the coroutine, also after several waits."""
    seen: list[object] = []

    async def work(first: asyncio.Future[int], second: asyncio.Future[int]) -> int:
        seen.append(await first)
        with pytest.raises(ValueError, match="second"):
            await second
        return 7

    loop = asyncio.get_running_loop()
    first, second = loop.create_future(), loop.create_future()
    loop.call_soon(first.set_result, 1)
    loop.call_later(0.001, second.set_exception, ValueError("second"))
    assert await lazy_timeout(60.0, work(first, second)) == 7
    assert seen == [1]
    assert await lazy_timeout(60.0, asyncio.sleep(0, 8)) == 8


async def test_what_takes_too_long_is_cancelled():
    """It can clean up, and the caller gets a TimeoutError."""
    ended: list[str] = []

    async def forever() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append("forever")

    task = asyncio.create_task(lazy_timeout(0.001, forever()))
    done, _ = await asyncio.wait({task}, timeout=20)
    assert done
    with pytest.raises(TimeoutError):
        await task
    assert ended == ["forever"]


async def test_a_cancelled_caller_cancels_the_work():
    """As with every await."""
    entered, ended = asyncio.Event(), asyncio.Event()

    async def forever() -> None:
        entered.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    task = asyncio.create_task(lazy_timeout(60.0, forever()))
    await entered.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended.is_set()


async def test_an_awaitable_may_be_a_plain_iterator():
    """Granian's `receive` and `send` return such objects, which have neither `send` nor `throw`."""

    class Later:
        def __await__(self):
            return iter([None, None])

    assert await lazy_timeout(60.0, Later()) is None
