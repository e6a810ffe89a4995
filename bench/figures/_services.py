"""The published selection from `bench.keys`, `bench.state`, `bench.timers` and `bench.join`, which describe their methods."""

import asyncio
import sys
from pathlib import Path
from typing import Final

from bench import join, keys, state, timers
from bench._keyed_systems import BARE, KEYED_REQUESTS, OVER_TLS, REDIS, TABLE
from bench._state_systems import Restate

from ._rounds import Effort, Result, require

STORES: Final = [case for case in state.CASES if case.scale == 1 and "in a `Service`" not in case.title]
IDEMPOTENT: Final = ", with an `Idempotency-Key`"


def keyed_writes(_directory: Path, effort: Effort) -> Result:
    require(REDIS.missing())
    ways = (BARE, OVER_TLS, REDIS)
    rows = {
        "usual": keys.Row(3, (*ways, TABLE, KEYED_REQUESTS)),
        "skewed": keys.Row(3, ways, zipf=True),
        "light": keys.Row(3, ways, connections=3),
    }
    report = keys.bench(list(rows.values()), keys.Effort(effort.turns, effort.turn_s))
    cases = {
        f"{row}: {way}": found
        for row, load in zip(rows, report["loads"], strict=True)
        for way, found in load["ways"].items()
    }
    versions = {name: report["versions"][name] for name in ("fastapi", "uvicorn")}
    return Result(
        {case: found["turns"] for case, found in cases.items()},
        versions,
        sum(found["refused"] for found in cases.values()),
    )


def stores(directory: Path, effort: Effort) -> Result:
    require(*(case.store.missing() for case in STORES if case.store))
    sized = state.FULL._replace(keys=effort.size, turns=effort.turns, turn_s=effort.turn_s)
    report = state.compare(STORES, directory, sys.executable, sized)
    del report["versions"]["synod"]
    turns = {row["title"] + IDEMPOTENT * row["is_idempotent"]: row["turns"] for row in report["rows"]}
    return Result(turns, report["versions"], sum(report["failed_writes"].values()))


def stored_calls(directory: Path, effort: Effort) -> Result:
    require(Restate.missing())
    sized = timers.FULL._replace(
        turns=effort.turns,
        writes=min(timers.FULL.writes, effort.size),
        timers=[effort.size],
        observe_s=effort.turn_s,
        watchers=[effort.size // 10],
    )
    cost = timers.measure_cost(directory, sized)
    turns = {
        f"{route}: {system}": [{"cpu_us": us} for us in values]
        for system, routes in cost["cpu_us"].items()
        for route, values in routes.items()
    }
    turns |= {"backlog": timers.measure_backlog(directory, sized), "watch": timers.measure_watch(directory, sized)}
    return Result(turns, failed_writes=sum(cost["failed_writes"].values()))


def joining(directory: Path, effort: Effort) -> Result:
    found = asyncio.run(join.measure(effort.turns, effort.size, directory))
    return Result({title: [{"value": value} for value in values] for title, values in found.items()})
