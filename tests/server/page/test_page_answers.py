"""Viewers share results, and all results share one budget of CPU time."""

import asyncio
from types import SimpleNamespace

import pytest

from synod.server.page._result_cache import REST, ResultCache


@pytest.fixture
def clock(monkeypatch):
    """A time that only the test moves."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, perf_counter=lambda: clock.now)
    clock.thread_time = clock.monotonic
    for module in ("_result_cache", "_time_slice"):
        monkeypatch.setattr(f"synod.server.page.{module}.time", clock)
    return clock


@pytest.mark.parametrize("costs_s", [(0.05,), (0.05, 0.05, 0.05), (0.1, 0.02, 0.002, 0.0001)])
async def test_all_results_together_stay_within_the_budget(clock, costs_s):
    """However many pages, searches and logins ask each second. None of them is starved."""
    results, made = ResultCache(), []
    for _ in range(1_000):
        clock.now += 1
        for key, cost_s in enumerate(costs_s):

            async def make(_, cost_s=cost_s):
                clock.now += cost_s
                made.append(cost_s)

            await results.get(key, make)
    assert 0.8 < sum(made) / (clock.now / REST) < 1.1
    assert min(map(made.count, costs_s)) > 10


@pytest.mark.usefixtures("clock")
async def test_viewers_that_ask_at_once_share_one_result():
    """It is computed again after an operator has changed something."""
    results = ResultCache()

    async def make(_):
        return object()

    first, second = await asyncio.gather(results.get("a", make, 1), results.get("a", make, 1))
    assert first is second
    results.forget()
    assert await results.get("a", make, 1) is not first
