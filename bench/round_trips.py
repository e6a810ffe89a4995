"""Transactions per round trip to the store, with 3, 6 and 12 instances: `python -m bench.round_trips`.

On one small machine, the cores limit the throughput long before conflicts do. This benchmark takes the cores out of the
measurement, so that only waiting and conflicts remain. It shows whether more instances give more transactions.

The rows with records in the cell run in the simulator, where code takes no time. One replica is 5 ms away from each instance,
and one packet in 50 takes longer. Each instance has four callers. The load of the machine does not change these figures, but
they vary between runs, because instances draw random names and pauses.

The booking runs on a real PostgreSQL server, behind a proxy that makes a round trip take 200 ms. The cell has no delay. All
instances are in one process, and each has one caller.

Each case has a new service, runs for a while before it counts, and ends with an audit. To run one case:

    python -m bench.round_trips --rows sign-up --instances 12
"""

import argparse
import asyncio
import re
import secrets
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from synod.sim import Plan, Simulation, run

from ._links import FAR, Links
from ._report import table
from ._round_trips_app import BOOKING, BORROW, POPULAR, SIGN_UP, TRANSFER, Shop, Workload
from ._round_trips_load import Calls
from ._state_app import Setup
from ._state_systems import Postgres
from ._timers_systems import patient_cell
from .figures._rounds import Effort, Result, require

COUNTS: Final = (3, 6, 12)

SIMULATED_TRIP_S: Final = 0.005
SIMULATED_CALLERS: Final = 4
_PLAN: Final = replace(Plan.calm(replicas=1), delay=4_000)
"""A round trip takes between half of `delay` and twice as long, so 5 ms on average."""
_SETTLE_S: Final = 1.0
"""Lets the instances finish their start."""

POSTGRES_TRIP_S: Final = 0.2
POSTGRES_CALLERS: Final = 1


class Row(NamedTuple):
    """A workload, with the round trips before it counts and those in which it counts."""

    workload: Workload
    warm_trips: int
    trips: int
    is_on_postgres: bool = False

    def shortened(self, percent: int) -> Row:
        return self._replace(warm_trips=self.warm_trips * percent // 100, trips=max(1, self.trips * percent // 100))


ROWS: Final = {
    # The first transactions load the tables, and create the guards.
    "Sign-up with a unique address": Row(SIGN_UP, 100, 100),
    "Borrow: two queries and two writes": Row(BORROW, 100, 100),
    # Colliding transactions need a while until all of them take turns.
    "Transfer among 4 records": Row(TRANSFER, 600, 200),
    "One popular record": Row(POPULAR, 600, 200),
    "Booking with a range query, on PostgreSQL": Row(BOOKING, 35, 30, is_on_postgres=True),
}

FULL: Final = Effort(turns=1, size=100)
SMOKE: Final = Effort(turns=1, size=2)
"""`size` is the percentage of each row's round trips that it runs for."""

type Figures = dict[str, float]


def _new_name() -> str:
    """Return the name for a service. Instances in one process find those of earlier cases by their name."""
    return f"shop-{secrets.token_hex(4)}"


async def _until(is_true: Callable[[], object]) -> None:
    while not is_true():  # noqa: ASYNC110 -- simulated processes share no event
        await asyncio.sleep(SIMULATED_TRIP_S)


def simulated(row: Row, count: int, seed: int) -> Figures:
    """Measure a row with so many instances, each of which is a simulated process. The first one directs the others."""
    shops: list[Shop] = []
    calls, name = Calls(row.workload, shops), _new_name()
    figures: Figures = {}
    has_begun = False

    async def first(hosts: str) -> None:
        nonlocal has_begun
        shops.append(shop := Shop(name, hosts))
        async with shop.app:
            await shop.transact(shop.fill)
            await _until(lambda: len(shops) == count)
            await asyncio.sleep(_SETTLE_S)
            has_begun = True
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(calls.keep_calling(shop, SIMULATED_CALLERS))
                figures.update(await calls.measure(SIMULATED_TRIP_S, warm_trips=row.warm_trips, trips=row.trips))
            await calls.audit(shop)

    async def other(hosts: str) -> None:
        shop = Shop(name, hosts)
        async with shop.app:
            shops.append(shop)
            await _until(lambda: has_begun)
            await calls.keep_calling(shop, SIMULATED_CALLERS)
            await asyncio.Event().wait()  # stays until the simulation ends

    def scenario(world: Simulation) -> None:
        world.process(first, world.hosts)
        for _ in range(count - 1):
            world.process(other, world.hosts, forever=True)

    outcome = run(scenario, seed=seed, plan=_PLAN, seconds=0.1, patience=120)
    if outcome.violation is not None:
        raise RuntimeError(outcome.violation)
    return figures


async def on_postgres(row: Row, count: int, setup: Setup, links: Links) -> Figures:
    """Measure a row with so many instances. Each has its own session in the cell, and its own connections to PostgreSQL."""
    shops = [Shop(setup.name, setup.cell, state=setup.postgres_url) for _ in range(count)]
    calls = Calls(row.workload, shops)
    async with AsyncExitStack() as running:
        await asyncio.gather(*(running.enter_async_context(shop.app) for shop in shops))
        async with asyncio.TaskGroup() as tasks:
            links.round_trip_s = POSTGRES_TRIP_S  # only now, because a start takes many round trips
            for shop in shops:
                tasks.create_task(calls.keep_calling(shop, POSTGRES_CALLERS))
            figures = await calls.measure(POSTGRES_TRIP_S, warm_trips=row.warm_trips, trips=row.trips)
            links.round_trip_s = 0.0
        await calls.audit(shops[0])
    return figures


def compare(directory: Path, effort: Effort, rows: Mapping[str, Row] = ROWS, counts: Sequence[int] = COUNTS) -> Result:
    """Measure, and audit. A case is named `ROW: INSTANCES`."""
    results: dict[str, list[Figures]] = {}
    versions = {}
    with ExitStack() as running:
        if any(row.is_on_postgres for row in rows.values()):
            require(Postgres.missing())
            cell, _ = running.enter_context(patient_cell(directory / "synod", 1))
            postgres = running.enter_context(Postgres(directory / "postgres", 1))
            links = running.enter_context(Links(0.0))
            links.carry(postgres.ports)
            versions = {"PostgreSQL": postgres.version()}

        def turn(row: Row, count: int, seed: int) -> Figures:
            if row.is_on_postgres:
                setup = Setup(_new_name(), cell.hosts, f"{FAR}:{postgres.ports[0]}")
                return asyncio.run(on_postgres(row, count, setup, links))
            return simulated(row, count, seed)

        for title, row in rows.items():
            for count in counts:
                print(f"{title}, {count} instances", file=sys.stderr)
                shortened = row.shortened(effort.size)
                results[f"{title}: {count}"] = [turn(shortened, count, seed) for seed in range(effort.turns)]
    return Result(results, versions, sum(int(turn["failures"]) for turns in results.values() for turn in turns))


def markdown(result: Result) -> str:
    """Return a table with a line for each case, with the medians of its turns."""
    lines = [
        [
            *case.rsplit(": ", 1),
            *(f"{median(turn[figure] for turn in turns):.2f}" for figure in ("per_round_trip", "runs")),
            str(sum(turn["failures"] for turn in turns)),
        ]
        for case, turns in result.turns.items()
    ]
    return table(["Row", "Instances", "Transactions per round trip", "Runs per transaction", "Failures"], lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print. Exit with 1 if a transaction has failed."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.round_trips", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    parser.add_argument("--rows", default="", help="only rows that match this regular expression, in any case")
    parser.add_argument("--instances", nargs="+", type=int, default=COUNTS, help="the default is %(default)s")
    parser.add_argument("--turns", type=int, default=1, help="of each case; the default is %(default)s")
    parser.add_argument("--data", default="/var/tmp", help="a directory on the disk to use; the default is %(default)s")
    options = parser.parse_args(arguments)
    rows = {title: row for title, row in ROWS.items() if re.search(options.rows, title, re.IGNORECASE)}
    if not rows:
        parser.error(f"no row matches {options.rows!r}; the rows are: {'; '.join(ROWS)}")
    if not options.rows and (need := Postgres.missing()):
        print(f"PostgreSQL is skipped: it needs {need}", file=sys.stderr)
        rows = {title: row for title, row in rows.items() if not row.is_on_postgres}
    effort = (SMOKE if options.smoke else FULL)._replace(turns=options.turns)
    with tempfile.TemporaryDirectory(prefix="synod-bench-", dir=options.data) as name:
        Path(name).chmod(0o711)  # PostgreSQL may run as another user
        result = compare(Path(name), effort, rows, options.instances)
    print(markdown(result))
    if result.failed_writes:
        sys.exit(f"{result.failed_writes} transactions have failed.")


if __name__ == "__main__":
    main()
