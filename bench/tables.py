"""Tables beside the same FastAPI routes in SQL and with SQLAlchemy: `python -m bench.tables`.

Each application has three instances, and callers are spread over them as by a plain load balancer. Tables keep their records in a
cell of three replicas, or in PostgreSQL. The SQL routes use asyncpg, and those of SQLAlchemy use its async ORM. Each has one
PostgreSQL server with default settings. Nothing uses TLS. The applications take short turns, and a ratio is taken within each
round, so that drift of the machine cancels. Above 1, the application of the line is better. The CPU time is that of the instances
and all their servers, for each request of a row, including the writes beside it.

At the end, the money and the library's records are audited, and no slot or number may have been given out twice. The audit
also lets requests compete for addresses, books and loans, which shows that each application has the locks that it needs.

`--progress` measures other rows, which show that slow and large transactions neither starve nor stop the others.
"""

import argparse
import asyncio
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Final

from ._bank_load import audit
from ._keyed_systems import settled_table
from ._report import table, two_digits
from ._state_systems import Instance, Postgres
from ._tables_load import Bank, Callers
from ._timers_systems import patient_cell
from .figures._rounds import Effort, Result, require, take_turns

INSTANCES: Final = 3
SQL: Final = "SQL"
ORM: Final = "SQLAlchemy"
IN_CELL: Final = "Tables in the cell"
IN_POSTGRES: Final = "Tables in PostgreSQL"
SYSTEMS: Final = {"sql": SQL, "orm": ORM, "cell": IN_CELL, "postgres": IN_POSTGRES}
PEERS: Final = (SQL, ORM)
_APPS: Final = {SQL: "bench._tables_app:sql", ORM: "bench._orm_app:orm"}
_TABLES_APP: Final = "bench._tables_app:tables"

type Rows = Mapping[str, Sequence[Callers]]

_VISITS: Final = Callers("visit", 48, rate=500)
ROWS: Final[Rows] = {
    "Read": [Callers("show")],
    "Write": [Callers("add")],
    "Write with an `Idempotency-Key`": [Callers("once")],
    "Transfer among 1,000 records": [Callers("pay")],
    "Transfer among 4 records": [Callers("pay", among=4)],
    "One popular record, 64 callers": [Callers("tip", 64, among=1)],
    "Sign-up with a unique address": [Callers("signup")],
    "Borrow: two queries and two writes": [Callers("borrow")],
    "List of the newest 20 posts": [Callers("newest")],
    "Mix of reads, lists and writes": [Callers("mix")],
    "Read, 96 callers": [Callers("show", 96)],
    "Write, 96 callers": [Callers("add", 96)],
    "Write with an `Idempotency-Key`, 96 callers": [Callers("once", 96)],
    "Transfer among 1,000 records, 96 callers": [Callers("pay", 96)],
    "Book if free": [Callers("book")],
    "Book if free, beside 500 writes per second": [Callers("book", 6), _VISITS],
    "Count and add, beside 500 writes per second": [Callers("number", 3), _VISITS],
}

ALONE: Final[Rows] = {
    "Read, 1 caller": [Callers("show", 1)],
    "Write, 1 caller": [Callers("add", 1)],
    "Transfer, 1 caller": [Callers("pay", 1)],
}
"""The inverse of their rate is the mean latency."""

ALL_ROWS: Final[Rows] = {**ROWS, **ALONE}

COUNTS: Final = (3, 6, 12)
"""The numbers of instances that `compare_counts` runs."""

_RIVALS: Final = Callers("add", 6, among=1, rate=100)
PROGRESS: Final[Rows] = {
    **{
        f"A handler of {seconds} s, beside 100 writes per second to its record": [
            Callers("slow", 1, among=1, seconds=seconds),
            _RIVALS,
        ]
        for seconds in (0.5, 3, 11)
    },
    "Reads of a record, beside its writer of 8 s": [Callers("show", 3, 1, rate=50), Callers("slow", 1, 1, seconds=8)],
    "500 records, beside 40 logins and 40 small writes per second": [
        Callers("batch", 1),
        Callers("login", 3, rate=40),
        Callers("add", 3, rate=40),
    ],
    "500 records, six at a time, beside the same": [
        Callers("batch", 6),
        Callers("login", 3, rate=40),
        Callers("add", 3, rate=40),
    ],
}

FULL: Final = Effort(turns=5, turn_s=0.6, size=1_000)
SMOKE: Final = Effort(turns=1, turn_s=0.2, size=20)
PROGRESS_EFFORT: Final = Effort(turns=1, turn_s=25.0, size=1_000)
"""The others keep writing for as long as two attempts of the slowest handler take."""


def compare(
    directory: Path, effort: Effort, rows: Rows = ALL_ROWS, systems: Sequence[str] = tuple(SYSTEMS.values())
) -> Result:
    """Measure, and audit. A case is named `ROW: SYSTEM`."""
    with ExitStack() as running:
        cell, environment = running.enter_context(patient_cell(directory / "synod"))
        uses_library = any(callers.uses_library for groups in rows.values() for callers in groups)
        banks, versions = {}, {}
        for number, system in enumerate(systems):
            servers = {} if system in PEERS else {"cell": cell}
            if system != IN_CELL:
                require(Postgres.missing())
                servers["store"] = running.enter_context(Postgres(directory / f"postgres{number}", 1))
                versions["PostgreSQL"] = servers["store"].version()
            if system == ORM:
                versions[ORM] = metadata.version("sqlalchemy")
            app = _APPS.get(system, _TABLES_APP)
            front = Instance(directory / f"bank{number}", app, count=INSTANCES, environment=environment, **servers)
            banks[system] = bank = Bank(running.enter_context(front), effort.size, has_copies=system not in PEERS)
            if system not in PEERS:
                asyncio.run(settled_table(cell.hosts, front.name, INSTANCES))
            audit(front, bank.books)  # creates the accounts, so that every measured write is an update
            if uses_library:
                bank.library.fill(front.ports[0])
                bank.catch_up()
        results = {}
        for title, groups in rows.items():
            print(title, file=sys.stderr)
            if effort.turns > 1:
                for bank in banks.values():
                    bank.measure(groups, effort.turn_s / 4)
            cases = {f"{title}: {name}": partial(bank.measure, groups, effort.turn_s) for name, bank in banks.items()}
            results |= take_turns(cases, effort.turns)
        for system, bank in banks.items():
            for error, count in bank.errors.most_common(5):
                print(f"{system}, {count} times, {error}", file=sys.stderr)
            audit(bank.front, bank.books)
            bank.check_grants()
            if uses_library:
                bank.library.audit(bank.front.ports)
        return Result(results, versions, sum(bank.errors.total() for bank in banks.values()))


def compare_counts(directory: Path, effort: Effort) -> Result:
    """Measure a write with 96 callers, for each of `COUNTS`. A case is named by its number of instances."""
    with ExitStack() as running:
        (cell, environment), banks = running.enter_context(patient_cell(directory / "synod")), {}
        for count in COUNTS:
            front = Instance(directory / f"bank{count}", _TABLES_APP, count=count, environment=environment, cell=cell)
            banks[str(count)] = bank = Bank(running.enter_context(front), effort.size)
            asyncio.run(settled_table(cell.hosts, front.name, count))
            audit(front, bank.books)
        cases = {name: partial(bank.measure, [Callers("add", 96)], effort.turn_s) for name, bank in banks.items()}
        for warm_up in cases.values():
            warm_up()
        results = take_turns(cases, effort.turns)
        for bank in banks.values():
            audit(bank.front, bank.books)
        return Result(results, {}, sum(bank.errors.total() for bank in banks.values()))


def _ratio(above: Sequence[Mapping[str, float]], below: Sequence[Mapping[str, float]], figure: str) -> str:
    """Return the median of the ratios within each round, or nothing if one of the applications has not run."""
    if not (above and below):
        return ""
    return two_digits(median(one[figure] / other[figure] for one, other in zip(above, below, strict=True)))


def markdown(result: Result) -> str:
    """Return a table with a line for each case. Rates and CPU times are medians of the turns."""
    lines = []
    for case, turns in result.turns.items():
        title, _, system = case.rpartition(": ")
        figures = {name: [turn[name] for turn in turns] for name in turns[0]}
        peers = [result.turns.get(f"{title}: {peer}", ()) for peer in PEERS]
        rates = [_ratio(turns, peer, "rate") for peer in peers]
        cpus = [_ratio(peer, turns, "cpu_us") for peer in peers]
        others = two_digits(median(figures["others_rate"])), two_digits(max(figures["others_slowest_ms"]))
        lines.append(
            [
                title,
                system,
                *(two_digits(median(figures["rate"])), *rates, two_digits(median(figures["cpu_us"])), *cpus),
                *(two_digits(max(figures["slowest_ms"])), str(sum(figures["failures"]))),
                f"{median(figures['runs']):.2f}",
                *(others if any(figures["others_rate"]) else ("", "")),
            ]
        )
    ratios = [f"Ratio to {peer}" for peer in PEERS]
    head = ["Row", "Application", "Per second", *ratios, "CPU time, µs", *ratios, "Slowest, ms", "Failures"]
    return table([*head, "Runs per request", "Others per second", "Their slowest, ms"], lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print. Exit with 1 if a request of the comparison has failed."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.tables", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    parser.add_argument("--progress", action="store_true", help="slow and large transactions, without the peers")
    parser.add_argument("--rows", default="", help="only rows that match this regular expression, in any case")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="the default is all that are installed")
    parser.add_argument("--turns", type=int, help=f"of each case; the default is {FULL.turns}")
    parser.add_argument("--seconds", type=float, help=f"of a turn; the default is {FULL.turn_s}")
    parser.add_argument("--data", default="/var/tmp", help="a directory on the disk to use; the default is %(default)s")
    options = parser.parse_args(arguments)
    effort = SMOKE if options.smoke else PROGRESS_EFFORT if options.progress else FULL
    effort = effort._replace(turns=options.turns or effort.turns, turn_s=options.seconds or effort.turn_s)
    rows = {
        title: row
        for title, row in (PROGRESS if options.progress else ALL_ROWS).items()
        if re.search(options.rows, title, re.IGNORECASE)
    }
    if not options.systems and (need := Postgres.missing()):
        print(f"PostgreSQL is skipped: it needs {need}", file=sys.stderr)
        options.systems = ["cell"]
    systems = [
        SYSTEMS[name] for name in options.systems or SYSTEMS if not (options.progress and SYSTEMS[name] in PEERS)
    ]
    with tempfile.TemporaryDirectory(prefix="synod-bench-", dir=options.data) as name:
        Path(name).chmod(0o711)  # PostgreSQL may run as another user
        result = compare(Path(name), effort, rows, systems)
    print(markdown(result))
    if result.failed_writes and not options.progress:
        sys.exit(f"{result.failed_writes} requests have failed.")


if __name__ == "__main__":
    main()
