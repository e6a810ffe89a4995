"""What a durable write over HTTP costs with `synod.state()`, and with other stores: `python -m bench.state`.

One FastAPI route under uvicorn adds one to a counter (`_state_app`). 64 callers write to 1,000 existing keys at random. The cases
take many short turns, and each case's CPU time is divided by that of the cell in the same round, so that drift of the
machine cancels. The CPU time is that of the application and all its servers together. Afterwards, every counter must
equal the number of acknowledged writes to it (`_state_load`).

The application runs under plain uvicorn in every case, not under `synod run`. The relative CPU time depends much less on the
machine's other work than the rate and the latency do. The comparison ends before stored responses expire, so it does not
include their deletion. The stores are set up as follows:

- The cell: `state=True, fenced=True`. Every case in a `Service` includes the CPU time of the cell.
- PostgreSQL: default settings, and asyncpg with 10 connections.
- Redis: `appendfsync always`, and redis-py with hiredis.
- PySyncObj: timers of 5 and 10 ms replace the default 50 and 100 ms. They use some CPU time during the other cases' turns.
- Restate: its server calls a virtual object of the Python SDK under uvicorn, without FastAPI.

`_state_limits` then measures the cell alone, and `_state_report` prints the tables. A store that is not installed is
skipped with a note.
"""

import argparse
import json
import random
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

from synod.wire import __file__ as wire_file

from ._proc import disk
from ._report import machine
from ._state_limits import Effort, measure_limits
from ._state_load import CALLERS, Ledger, audit, check_deduplication, measure
from ._state_report import CELL, markdown
from ._state_systems import Instance, Postgres, PySyncObj, Restate, SyncedRedis
from .peers import COMPILED_PYTHON, Peer, SynodCell


class Case(NamedTuple):
    """A way to keep the counters.

    Attributes:
        title: in the tables.
        app: one of `_state_app.APPS`; None if the store starts the application itself.
        store: its server, besides the cell.
        is_service: whether the application is a `Service`, which needs the cell.
        deduplicates: whether it supports an `Idempotency-Key`. It is then measured both with and without one.
        scale: multiplies the number of keys. Each scale has a cell of its own.
    """

    title: str
    app: str | None
    store: type[Postgres | SyncedRedis | PySyncObj | Restate] | None = None
    is_service: bool = True
    deduplicates: bool = False
    scale: int = 1


CASES: Final = (
    Case("A dict in a `Service`, not durable", "in_dict"),
    Case(CELL, "state", deduplicates=True),
    Case(f"{CELL}, 10 times the keys", "state", scale=10),
    Case("State on PostgreSQL", "state", Postgres, deduplicates=True),
    Case("PostgreSQL, `synod.fenced`", "fenced", Postgres, deduplicates=True),
    Case("PostgreSQL, upsert in a `Service`", "upsert", Postgres),
    Case("PostgreSQL, upsert without synod", "upsert", Postgres, is_service=False),
    Case("Redis, `GET` and `SET` in a `Service`", "redis", SyncedRedis),
    Case("Redis, `INCR` without synod", "redis", SyncedRedis, is_service=False),
    Case("PySyncObj", None, PySyncObj),
    Case("Restate", None, Restate, deduplicates=True),
)

FULL: Final = Effort(keys=1_000, turns=9, turn_s=0.6, stored_keys=100_000, sustained_s=15.0, kills=3)
SMOKE: Final = Effort(keys=10, turns=1, turn_s=0.2, stored_keys=2_000, sustained_s=2.0, kills=1)


def available(cases: Sequence[Case]) -> list[Case]:
    """Return the cases that can be measured here, and print a note for each store that is missing."""
    missing = {case.store: need for case in cases if case.store is not None and (need := case.store.missing())}
    for store, need in missing.items():
        print(f"{store.name} is skipped: it needs {need}", file=sys.stderr)
    return [case for case in cases if case.store not in missing]


def compare(cases: Sequence[Case], directory: Path, python: str, effort: Effort) -> dict[str, Any]:
    """Start all cases, measure them in turns, and audit their counters. Return the versions and the raw figures."""
    with ExitStack() as running:
        cells = {
            scale: running.enter_context(SynodCell(directory / f"cell-{scale}", pythons=[python]))
            for scale in sorted({case.scale for case in cases})
        }
        stores = {
            store: running.enter_context(store(directory / store.name, 1))
            for store in dict.fromkeys(case.store for case in cases if case.store is not None)
        }
        fronts: dict[Case, tuple[Peer, Ledger]] = {}
        for number, case in enumerate(cases):
            print(f"starting: {case.title}", file=sys.stderr)
            front = store = stores.get(case.store)
            if case.app is not None:
                cell = cells[case.scale] if case.is_service else None
                front = running.enter_context(Instance(directory / f"case{number}", case.app, cell=cell, store=store))
            fronts[case] = front, Ledger(case.scale * effort.keys)
            audit(*fronts[case])  # creates the keys, so that every measured write is an update
            if case.deduplicates:
                check_deduplication(front)
        rows = _take_turns(fronts, effort)
        for front, ledger in fronts.values():
            audit(front, ledger)
        return {
            "versions": {system.name: system.version() for system in (cells[1], *stores.values())},
            "rows": rows,
            "failed_writes": {case.title: (one.sent - one.acknowledged).total() for case, (_, one) in fronts.items()},
        }


def _take_turns(fronts: Mapping[Case, tuple[Peer, Ledger]], effort: Effort) -> list[dict[str, Any]]:
    turns: dict[tuple[Case, bool], list[dict[str, float]]] = {
        (case, is_idempotent): [] for case in fronts for is_idempotent in (False, True)[: 1 + case.deduplicates]
    }
    for turn in range(effort.turns):
        print(f"round {turn + 1} of {effort.turns}", file=sys.stderr)
        # In a new order each time, so that one store's background work does not always disturb the same other case.
        for case, is_idempotent in random.Random(turn).sample(list(turns), len(turns)):
            times = {"warm_s": effort.turn_s / 3, "measure_s": effort.turn_s}
            turns[case, is_idempotent].append(measure(*fronts[case], is_idempotent=is_idempotent, **times))
    return [
        {"title": case.title, "is_idempotent": is_idempotent, "turns": figures}
        for (case, is_idempotent), figures in turns.items()
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.state", description=__doc__.partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    parser.add_argument("--cases", default="", help="besides the cell, only cases that match this regular expression")
    parser.add_argument("--limits", default="", help="only those of memory, responses, lock and failover that match")
    parser.add_argument("--turns", type=int, help=f"of each case; the default is {FULL.turns}")
    parser.add_argument("--seconds", type=float, help=f"measured time of a turn; the default is {FULL.turn_s}")
    parser.add_argument("--python", help="runs the replicas; the default is that of `make compiled`, if it exists")
    parser.add_argument("--data", default="/var/tmp", help="a directory on the disk to use; the default is %(default)s")
    parser.add_argument("--json", type=Path, help="write the results to this file as well")
    options = parser.parse_args(arguments)
    effort = SMOKE if options.smoke else FULL
    effort = effort._replace(turns=options.turns or effort.turns, turn_s=options.seconds or effort.turn_s)
    python = options.python or (str(COMPILED_PYTHON) if COMPILED_PYTHON.exists() else sys.executable)
    cases = available([case for case in CASES if case.title == CELL or re.search(options.cases, case.title)])
    with tempfile.TemporaryDirectory(prefix="synod-bench-", dir=options.data) as name:
        directory = Path(name)
        directory.chmod(0o711)  # PostgreSQL may run as another user
        report = {
            "machine": machine() | disk(directory),
            "load": {"callers": CALLERS, **effort._asdict()},
            "is_client_compiled": any(Path(wire_file).parent.glob("*.so")),
            **compare(cases, directory, python, effort),
            "limits": measure_limits(options.limits, directory, python, effort),
        }
    if options.json:
        options.json.write_text(json.dumps(report, indent=1) + "\n")
    print(markdown(report))


if __name__ == "__main__":
    main()
