"""Shows how often a transaction runs, who repeats its queries, and how its work is spread over the turns of the event loop."""

import asyncio
import contextlib
import secrets
from collections import Counter

import pytest

from framework.tables.library_world import Member
from synod.framework.tables._search import TableSearch


async def runs_of(library, query, meanwhile=None, *, writes=True):
    """Run a transaction, and `meanwhile` after its first query. Return the result that each run has seen."""
    results = []

    async def handler():
        results.append(await query())
        if meanwhile is not None and len(results) == 1:
            await meanwhile()
        if writes:
            await library.members.put(Member(name=secrets.token_hex(8)))

    await library.transact(handler)
    return results


@pytest.fixture
def own_repeats(monkeypatch):
    """The queries that a process has repeated itself, because the server does not."""
    holds, searches = TableSearch.holds, []

    async def counted(search):
        searches.append(search)
        return await holds(search)

    monkeypatch.setattr(TableSearch, "holds", counted)
    return searches


@contextlib.contextmanager
def calls_by_turn(owner, *methods, weight=lambda _self: 1):
    """Count the calls of some methods in each turn of the event loop."""
    loop, counts, turn = asyncio.get_running_loop(), Counter(), 0

    def end_turn():
        nonlocal turn
        turn += 1

    def counted(method):
        def call(self, *args, **kwargs):
            if turn not in counts:
                loop.call_soon(end_turn)
            counts[turn] += weight(self)
            return method(self, *args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in methods:
            patch.setattr(owner, name, counted(getattr(owner, name)))
        yield counts.values()
