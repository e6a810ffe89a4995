"""Coroutines that run together end together, and their errors never hide a cancellation."""

import asyncio

import pytest

from _waiting import cancel_after
from synod.framework._task_group import run_together


async def fail():
    raise KeyError("the cause")


async def fail_in_cleanup(cleaned):
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0)
        cleaned.append(True)
        raise OSError("a consequence")


async def test_the_first_error_is_raised_after_the_others_have_ended():
    cleaned = []
    with pytest.raises(KeyError, match="the cause"):
        await run_together(fail_in_cleanup(cleaned), fail())
    assert cleaned == [True]


async def test_an_error_in_a_cleanup_does_not_replace_the_cancellation():
    cleaned = []
    assert await cancel_after(asyncio.create_task(run_together(fail_in_cleanup(cleaned))), steps=2)
    assert cleaned == [True]


@pytest.mark.parametrize("steps", range(12))
async def test_a_caller_that_retries_can_be_canceled_at_every_step(steps):
    async def retry():
        try:
            await run_together(fail_in_cleanup([]), fail())
        except KeyError:
            await asyncio.Event().wait()

    assert await cancel_after(asyncio.create_task(retry()), steps)
