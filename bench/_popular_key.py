"""64 HTTP callers add to one counter, with the application, the load and the audit of `bench.state`."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from ._releases import synod_cell
from ._report import table, two_digits
from ._rounds import Effort, is_installed, ratio, take_turns
from ._state_load import CALLERS, Ledger, audit, check_deduplication, measure
from ._state_systems import Instance, Postgres

_UPSERT: Final = "PostgreSQL upsert without synod"
_APPS: Final = {"`state=True`": "state", "`pipelined=True`": "pipelined"}


def compare(directory: Path, effort: Effort) -> str:
    """Measure, audit the counters, and return the table."""
    if not is_installed("The popular key", Postgres.missing()):
        return ""
    with ExitStack() as running:
        postgres = running.enter_context(Postgres(directory / "postgres", 1))
        cell, environment = running.enter_context(synod_cell(directory / "synod"))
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
        versions = f"synod {cell.version()}, PostgreSQL {postgres.version()}"
    if stalled := [title for title, turns in results.items() if not all(turns)]:
        raise RuntimeError(f"no write was acknowledged in a turn of {stalled}")
    rates = {title: [turn["rate"] for turn in turns] for title, turns in results.items()}
    rows = [
        [
            title,
            two_digits(median(rates[title])),
            ratio(rates[title], rates[_UPSERT]),
            two_digits(median(turn["p99_ms"] for turn in turns)),
        ]
        for title, turns in results.items()
    ]
    head = [f"One key, {CALLERS} callers", "Writes per second", "Relative to the upsert", "p99, ms"]
    failures = {title: (ledger.sent - ledger.acknowledged).total() for title, ledger in ledgers.items()}
    failed = ", ".join(f"{count:,} with {title}" for title, count in failures.items() if count) or "none"
    return f"{table(head, rows)}\n\nVersions: {versions}. Failed writes: {failed}."
