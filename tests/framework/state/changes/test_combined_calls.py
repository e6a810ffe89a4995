"""Callers share a search only if it began after their call, and a canceled caller takes nothing from the others."""

import asyncio

import pytest

import synod
from _waiting import wait_until
from synod.framework.state.changes._combined_calls import CombinedCalls


class Searches:
    """Each search returns its requests, or raises an error, when the test allows it."""

    def __init__(self):
        self.begun, self.ends = [], asyncio.Queue()
        self._calls = CombinedCalls(self._search)

    async def _search(self, requests):
        self.begun.append(requests)
        if (error := await self.ends.get()) is not None:
            raise error
        return requests

    def call(self, *requests):
        return [asyncio.create_task(self._calls.call(request)) for request in requests]

    async def finish(self, error=None):
        count = len(self.begun)
        self.ends.put_nowait(error)
        await wait_until(lambda: len(self.begun) > count, "the next search")


@pytest.fixture
async def searches():
    """The search for "first" is running."""
    searches = Searches()
    [first] = searches.call("first")
    await wait_until(lambda: searches.begun, "the first search")
    yield searches
    assert await first == ["first"]


async def test_a_late_caller_waits_for_the_next_search(searches):
    late = searches.call("a", "b")
    await searches.finish()
    searches.ends.put_nowait(None)
    assert await asyncio.gather(*late) == [["a", "b"]] * 2
    assert searches.begun == [["first"], ["a", "b"]]


async def test_the_next_caller_repeats_a_canceled_search(searches):
    canceled, *others = searches.call("a", "b", "c")
    await searches.finish()
    canceled.cancel()
    searches.ends.put_nowait(None)
    assert await asyncio.gather(*others) == [["b", "c"]] * 2


async def test_each_caller_gets_its_own_copy_of_an_error(searches):
    callers = searches.call("a", "b")
    await searches.finish()
    searches.ends.put_nowait(synod.Unavailable("no response"))
    one, other = await asyncio.gather(*callers, return_exceptions=True)
    assert repr(one) == repr(other) == repr(synod.Unavailable("no response"))
    assert one is not other
