"""64 HTTP callers add to one counter, with the application, the load and the audit of `bench.state`."""

from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench._state_load import Ledger, audit, check_deduplication, measure
from bench._state_systems import Instance, Postgres
from bench._timers_systems import patient_cell

from ._rounds import Effort, Result, require, take_turns

_UPSERT: Final = "PostgreSQL, upsert without synod"
_APPS: Final = {"`state=True`": "state", "`pipelined=True`": "pipelined"}


def compare(directory: Path, effort: Effort) -> Result:
    """Measure, and audit the counters."""
    require(Postgres.missing())
    with ExitStack() as running:
        postgres = running.enter_context(Postgres(directory / "postgres", 1))
        cell, environment = running.enter_context(patient_cell(directory / "synod"))
        fronts = {_UPSERT: Instance(directory / "upsert", "upsert", store=postgres)} | {
            title: Instance(directory / app, app, cell=cell, environment=environment) for title, app in _APPS.items()
        }
        ledgers, cases = {title: Ledger(1) for title in fronts}, {}
        for title, front in fronts.items():
            running.enter_context(front)
            turn = partial(measure, front, ledgers[title], warm_s=effort.turn_s / 3, measure_s=effort.turn_s)
            cases[title] = partial(turn, is_idempotent=False)
            if title in _APPS:
                check_deduplication(front)
                cases[f"{title}, with an `Idempotency-Key`"] = partial(turn, is_idempotent=True)
        results = take_turns(cases, effort.turns)
        for title, front in fronts.items():
            audit(front, ledgers[title])
        failures = sum((ledger.sent - ledger.acknowledged).total() for ledger in ledgers.values())
        return Result(results, {"PostgreSQL": postgres.version()}, failures)
