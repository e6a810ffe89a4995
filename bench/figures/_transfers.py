"""Transfers with `atomic=True`, beside the same route with `SELECT FOR UPDATE`.

The instances of all banks run from source. Only the replicas use the build that is installed.
"""

import asyncio
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench._bank_load import Books, audit, measure
from bench._keyed_systems import settled_table
from bench._state_systems import Instance, Postgres
from bench._timers_systems import patient_cell

from ._rounds import Effort, Result, require, take_turns

INSTANCES: Final = 3

SQL: Final = "`SELECT FOR UPDATE` without synod"
IN_CELL: Final = "`atomic=True`, state in the cell"
ONE_REPLICA: Final = "`atomic=True`, cell of one replica"
ON_POSTGRES: Final = "`atomic=True`, state on PostgreSQL"
BANKS: Final = (SQL, IN_CELL, ONE_REPLICA, ON_POSTGRES)

SPREAD: Final = "Transfer among 1,000 keys"
CONTENDED: Final = "Transfer among 4 keys"
ONE_KEY: Final = "Write to one of 1,000 keys"
LOADS: Final = (SPREAD, CONTENDED, ONE_KEY)


def compare(directory: Path, effort: Effort) -> Result:
    """Measure, and audit the money."""
    require(Postgres.missing())
    with ExitStack() as running:
        postgres = running.enter_context(Postgres(directory / "postgres", 1))
        cell, patience = running.enter_context(patient_cell(directory / "synod"))
        single, _ = running.enter_context(patient_cell(directory / "single", 1))
        source = Path(__file__).parents[2] / "src"
        setups = {
            SQL: ("select_for_update", {"store": postgres}),
            IN_CELL: ("atomic", {"cell": cell}),
            ONE_REPLICA: ("atomic", {"cell": single}),
            ON_POSTGRES: ("atomic", {"cell": cell, "store": postgres}),
        }
        banks = {}
        for number, (title, (app, servers)) in enumerate(setups.items()):
            options = {"count": INSTANCES, "environment": patience | {"PYTHONPATH": str(source)}, **servers}
            front = running.enter_context(Instance(directory / f"bank{number}", f"bench._bank_app:{app}", **options))
            if "cell" in servers:
                asyncio.run(settled_table(servers["cell"].hosts, front.name, INSTANCES))
            banks[title] = front, Books(effort.size)
            audit(*banks[title])  # creates the keys, so that every measured write is an update
        among = {SPREAD: effort.size, CONTENDED: 4, ONE_KEY: None}
        cases = {
            f"{load}: {title}": partial(measure, *banks[title], among[load], effort.turn_s)
            for load in LOADS
            for title in BANKS
        }
        results = take_turns(cases, effort.turns)
        for front, books in banks.values():
            audit(front, books)
        return Result(results, {"PostgreSQL": postgres.version()}, sum(books.failures for _, books in banks.values()))
