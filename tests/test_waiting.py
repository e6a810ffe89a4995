"""The polling functions of the tests return what they waited for, and fail at their deadline."""

import asyncio

import pytest

from _waiting import wait_for, wait_until


async def test_the_first_true_result_is_returned():
    assert wait_for(iter([None, 0, "found"]).__next__) == "found"
    assert await wait_until(iter([None, "found"]).__next__) == "found"
    results = iter([None, "found"])
    assert await wait_until(lambda: asyncio.sleep(0, next(results))) == "found"


async def test_a_timeout_names_the_condition_and_its_last_result():
    with pytest.raises(AssertionError, match=r"after 0.02 s waiting for a leader; the last result was \[\]"):
        wait_for(list, "a leader", 0.02)
    with pytest.raises(AssertionError, match=r"waiting for the condition at .*test_waiting.py:\d+;"):
        await wait_until(lambda: asyncio.sleep(0), patience_s=0.02)
