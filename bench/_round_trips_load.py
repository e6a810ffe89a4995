"""The callers of `bench.round_trips`, and their audit. They run in the simulator as well as on a real event loop."""

import asyncio
import itertools
import sys
from collections.abc import Sequence
from functools import partial

import synod

from ._round_trips_app import Shop, Workload


class Calls:
    """The calls of one workload, on all instances."""

    def __init__(self, workload: Workload, shops: Sequence[Shop]) -> None:
        self._workload, self._shops = workload, shops
        self._numbers = itertools.count()
        self._is_stopping = False
        self._in_flight = 0
        self._acknowledged = 0
        self._failures = 0  # such a call may have been applied or not

    async def keep_calling(self, shop: Shop, callers: int) -> None:
        """Run callers on one instance until `measure` ends. Each has one call in flight."""
        async with asyncio.TaskGroup() as tasks:
            for _ in range(callers):
                tasks.create_task(self._keep_calling(shop))

    async def _keep_calling(self, shop: Shop) -> None:
        while not self._is_stopping:
            self._in_flight += 1
            try:
                await shop.transact(partial(self._workload.handler, shop, next(self._numbers)))
            except synod.SynodError as error:
                self._failures += 1
                print(f"A transaction has failed: {error!r}", file=sys.stderr)
            else:
                self._acknowledged += 1
            self._in_flight -= 1

    async def measure(self, round_trip_s: float, *, warm_trips: int, trips: int) -> dict[str, float]:
        """Count the calls that succeed within so many round trips, and wait for those that are then in flight."""
        clock = asyncio.get_running_loop().time
        await asyncio.sleep(warm_trips * round_trip_s)
        began, acknowledged_before, runs_before = clock(), self._acknowledged, self._runs()
        await asyncio.sleep(trips * round_trip_s)
        seconds, acknowledged = clock() - began, self._acknowledged - acknowledged_before
        figures = {
            "per_round_trip": acknowledged * round_trip_s / seconds,
            "runs": (self._runs() - runs_before) / max(acknowledged, 1),
        }
        self._is_stopping = True
        while self._in_flight:  # noqa: ASYNC110 -- simulated processes share no event
            await asyncio.sleep(round_trip_s)
        return figures | {"failures": self._failures}

    def _runs(self) -> int:
        return sum(shop.runs for shop in self._shops)

    async def audit(self, shop: Shop) -> None:
        """Raise `RuntimeError` if a transaction was lost, was applied twice, or was applied in part."""
        traces = await self._workload.traces(shop)
        if len(set(traces)) > 1 or not 0 <= traces[0] - self._acknowledged <= self._failures:
            raise RuntimeError(
                f"the tables show {traces} transactions, but {self._acknowledged} were acknowledged, "
                f"and {self._failures} have failed"
            )
