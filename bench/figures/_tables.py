"""The tables of the performance page. A cell is an English text, which `_pages` translates, or a number, which it rounds."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import median
from typing import Final

from bench import round_trips
from bench import tables as records
from bench._state_report import CELL
from bench._timers_cost import ROUTES
from bench.handlers._scenarios import COSTS
from bench.handlers._subjects import OURS, PEERS, SUBJECTS

from . import _cell, _increments, _lists, _reads, _requests, _single_calls, _transfers
from ._results import Part
from ._services import IDEMPOTENT, STORES

type Table = Sequence[Sequence[str | float]]

_NOT_MEASURED: Final = "not measured"


class Verbatim(str):
    """A text that is the same in every language."""

    __slots__ = ()


def tables(parts: Mapping[str, Part]) -> dict[str, Table]:
    """Return all tables, by the names of their marks."""
    return {
        **_loads(parts["cell"]),
        **_failover(parts),
        **_memory(parts["memory"]),
        "keyed writes": _keyed_writes(parts["keyed"]),
        **_records(parts["tables"]),
        "instances": _relative(
            parts["instances"], "Instances", {"cpu_us": "CPU time of a write, µs", "rate": "Writes per second"}
        ),
        "round trips": _round_trips(parts.get("roundtrips")),
        "state": _state(parts["state"]),
        "popular key": _popular_key(parts["popular"]),
        "transfers": _transactions(parts["transfers"]),
        **_views(parts["lists"]),
        **_timers(parts["timers"]),
        "requests": _process_request(parts["requests"]),
        "single calls": _one_thread(parts["single"]),
        "reads": _reads_and_bulk_calls(parts["reads"]),
        **_one_counter(parts["increments"]),
        **_handlers(parts["handlers"]),
        "balancing": _relative(parts["balancing"], "Policy", {"mean_ms": "Mean latency, ms", "p95_ms": "p95, ms"}),
        "edge": _edge(parts["edge"]),
        "join": _join(parts["join"]),
        "conditions": _conditions(parts),
    }


def _loads(cell: Part) -> dict[str, Table]:
    titles = [row.title for row in _cell.LOADS]

    def beside_peers(head: str, figure: str, factor: float) -> Table:
        rows = [
            [title, *(factor * cell.median(f"{title}: {name}", figure) for name in _cell.SYSTEMS)] for title in titles
        ]
        return [[head, *_cell.SYSTEMS], *rows]

    variants = [
        [title, *(cell.ratio(f"{title}: {name}", f"{title}: synod") for name in _cell.VARIANTS)] for title in titles
    ]
    return {
        "throughput": beside_peers("Operations per second", "rate", 1),
        "latency": beside_peers("99th percentile, ms", "p99_us", 0.001),
        "variants": [["Relative throughput", *_cell.VARIANTS], *variants],
    }


def _failover(parts: Mapping[str, Part]) -> dict[str, Table]:
    leaders = {"killed": "The leader's process is killed", "frozen": "The leader freezes, or its machine dies"}
    failures = [
        *((title, "All writes", parts["leader"], f"{fault}: synod") for fault, title in leaders.items()),
        ("A lock's holder dies", "Its lock", parts["lock"], "holder"),
        ("An instance crashes under `synod run`", "Its keys", parts["owners"], "instance"),
        ("A machine dies", "Its keys", parts["owners"], "machine"),
        ("A machine dies, with `fenced=True`", "Writes already sent to it", parts["owners"], "fenced machine"),
        ("A machine dies, with `fenced=True`", "New writes to its keys", parts["owners"], "fenced new writes"),
    ]
    rows = [
        [
            title,
            what,
            part.median(case, "seconds"),
            max(part.cases[case]["seconds"]),
            _count(len(part.cases[case]["seconds"])),
        ]
        for title, what, part, case in failures
    ]
    peers = ["ZooKeeper", "etcd"]
    of_peers = [
        [title, *(parts["leader"].median(f"{fault}: {name}", "seconds") for name in peers)]
        for fault, title in leaders.items()
    ]
    return {
        "failover": [["Failure", "Unavailable", "Median, s", "Worst, s", "Trials"], *rows],
        "failover of peers": [["Median, s", *peers], *of_peers],
    }


def _memory(memory: Part) -> dict[str, Table]:
    rows = []
    for size in ("empty", "filled", "large"):
        cases = [f"{size}: {name}" for name in _cell.SYSTEMS]
        figures = [memory.median(case, "mib") if case in memory.cases else _NOT_MEASURED for case in cases]
        rows.append([_count(memory.median(cases[0], "znodes")), *figures])
    items = {
        "session": "A session with TLS",
        "plaintext session": "A session without TLS",
        "key": "A key with 100 bytes of state",
    }
    return {
        "memory": [["Znodes", *(Verbatim(f"{name}, MiB") for name in _cell.SYSTEMS)], *rows],
        "memory per item": [
            ["Added memory per replica", "Bytes"],
            *([title, memory.median(case, "bytes")] for case, title in items.items()),
        ],
    }


def _keyed_writes(keyed: Part) -> Table:
    cases = {
        "`synod.Service`": ("usual", "Service, TLS"),
        "With skewed keys": ("skewed", "Service, TLS"),
        "With only 3 connections": ("light", "Service, TLS"),
        "Sent straight to the key's owner, without TLS": ("usual", "Service, table"),
        "`KeyedRequests`, without TLS": ("usual", "KeyedRequests"),
    }
    rows = [
        [
            title,
            keyed.median(f"{load}: {way}"),
            *(keyed.ratio(f"{load}: {way}", f"{load}: {base}") for base in ("bare", "redis-py")),
        ]
        for title, (load, way) in cases.items()
    ]
    return [["Three instances", "Writes per second", "Relative to no lock", "Relative to a Redis lock"], *rows]


def _state(state: Part) -> Table:
    rows = [
        [
            case.title,
            state.median(case.title),
            state.median(case.title + IDEMPOTENT) if case.deduplicates else "not supported",
            state.median(case.title, "p99_ms"),
            state.ratio(case.title, CELL, "cpu_us"),
        ]
        for case in STORES
    ]
    return [["Store", "Writes per second", "With an `Idempotency-Key`", "p99, ms", "Relative CPU time"], *rows]


def _relative(part: Part, head: str, columns: Mapping[str, str]) -> Table:
    """Return a row for each case, with its first figure also as a ratio to the first case."""
    base, (first, second) = next(iter(part.cases)), columns
    rows = [
        [case, part.median(case, first), part.ratio(case, base, first), part.median(case, second)]
        for case in part.cases
    ]
    return [[head, columns[first], "Relative to the first row", columns[second]], *rows]


def _popular_key(part: Part) -> Table:
    rows: Table = [[case, part.median(case), part.median(case, "p99_ms")] for case in part.cases]
    return [["One key, 64 callers", "Writes per second", "p99, ms"], *rows]


def _records(part: Part) -> dict[str, Table]:
    def ratio(case: str, base: str, figure: str) -> str | float:
        return part.ratio(case, base, figure) if {case, base} <= part.cases.keys() else _NOT_MEASURED

    def row(title: str, system: str) -> list[str | float]:
        case, peers = f"{title}: {system}", [f"{title}: {peer}" for peer in records.PEERS]
        if case not in part.cases:
            return [title, *[_NOT_MEASURED] * len(head)]
        rates, cpus = [ratio(case, peer, "rate") for peer in peers], [ratio(peer, case, "cpu_us") for peer in peers]
        return [title, part.median(case), *rates, *cpus, max(part.cases[case]["slowest_ms"]), part.median(case, "runs")]

    def latency_ms(case: str) -> str | float:
        return 1_000 / part.median(case) if case in part.cases else _NOT_MEASURED

    head = [
        "Requests per second",
        *(f"Relative to {peer}" for peer in records.PEERS),
        *(f"Requests per CPU second, relative to {peer}" for peer in records.PEERS),
        "Slowest, ms",
        "Handler runs per request",
    ]
    systems = records.SYSTEMS.values()
    alone = [[title, *(latency_ms(f"{title}: {system}") for system in systems)] for title in records.ALONE]
    return {"one caller": [["Mean latency, ms", *systems], *alone]} | {
        system.lower(): [[system, *head], *(row(title, system) for title in records.ROWS)]
        for system in (records.IN_CELL, records.IN_POSTGRES)
    }


def _round_trips(part: Part | None) -> Table:
    def figure(case: str) -> str | float:
        return _NOT_MEASURED if part is None else part.median(case, "per_round_trip")

    counts = round_trips.COUNTS
    rows = [[title, *(figure(f"{title}: {count}") for count in counts)] for title in round_trips.ROWS]
    return [["Transactions per round trip", *(f"{count} instances" for count in counts)], *rows]


def _transactions(part: Part) -> Table:
    rows = [
        [
            load,
            bank,
            "baseline" if bank == _transfers.SQL else part.median(f"{load}: {bank}"),
            part.ratio(f"{load}: {bank}", f"{load}: {_transfers.SQL}"),
            part.median(f"{load}: {bank}", "p99_ms"),
            part.ratio(f"{load}: {bank}", f"{_transfers.ONE_KEY}: {_transfers.IN_CELL}", "cpu_us"),
        ]
        for load in _transfers.LOADS
        for bank in _transfers.BANKS
    ]
    build = "With compiled replicas" if part.conditions["is_compiled"] else "With pure-Python replicas"
    return [[build, "Application", "Requests per second", "Relative to SQL", "p99, ms", "Relative CPU time"], *rows]


def _views(part: Part) -> dict[str, Table]:
    pages = [
        [
            title,
            _count(part.median(size, "keys")),
            part.median(f"1 reading, {size}: {title}", "cpu_us") / 1_000,
            *(
                part.ratio(
                    f"{callers} reading, {size}: {title}", f"{callers} reading, {size}: {_lists.TABLE}", "cpu_us"
                )
                for callers in _lists.CALLERS
            ),
        ]
        for title in (_lists.TABLE, *_lists.STORES)
        for size in ("small", "large")
    ]

    def write(callers: int, title: str) -> float:
        return part.ratio(f"{callers} writing, view: {title}", f"{callers} writing, no view: {title}", "cpu_us")

    added_mib, added_keys = (
        part.median("large", name) - part.median("small", name) for name in ("instance_mib", "keys")
    )
    build = "With compiled replicas" if part.conditions["is_compiled"] else "With pure-Python replicas"
    return {
        "pages": [[build, "Keys", "CPU time of a page, ms", "Relative to SQL", "With 16 callers"], *pages],
        "views": [
            ["Three instances", *_lists.STORES],
            ["Bytes per key in each instance", added_mib * 2**20 / added_keys, "no copy"],
            ["Relative CPU time of a write, 1 caller", *(write(1, title) for title in _lists.STORES)],
            ["Relative CPU time of a write, 16 callers", *(write(16, title) for title in _lists.STORES)],
            [
                "Median delay of `app.changes`, ms",
                *(part.median(f"feed: {title}", "median_ms") for title in _lists.STORES),
            ],
        ],
    }


def _timers(timers: Part) -> dict[str, Table]:
    costs = [
        [title, *(timers.ratio(f"{route}: synod", base, "cpu_us") for base in ("add: synod", f"{route}: Restate"))]
        for route, title in ROUTES.items()
        if route != "add"
    ]
    delays = [
        [title, _count(timers.median(case, "count")), timers.median(case, "median_ms"), timers.median(case, "p99_ms")]
        for case, title in {
            "backlog": "Of a timer, beside pending timers",
            "watch": "From a write to its watchers",
        }.items()
    ]
    count = timers.median("backlog", "count")
    return {
        "timers": [["CPU time", "Relative to a plain write", "Relative to Restate"], *costs],
        "delays": [["Delay", "Timers or watchers", "Median, ms", "p99, ms"], *delays],
        "backlog": [
            ["Pending timers", "Measured"],
            ["Bytes per timer in each replica", timers.median("backlog", "replica_mib") * 2**20 / count],
            ["Timers run per second, when all are due together", count / timers.median("backlog", "drain_s")],
        ],
    }


def _process_request(requests: Part) -> Table:
    names = {
        "threads": "`DistributedSystem`",
        "tasks": "`AsyncDistributedSystem`",
        "PySyncObj": "PySyncObj",
        "kazoo": "kazoo",
    }

    def rate(case: str) -> str | float:
        return requests.median(case) if case in requests.cases else _NOT_MEASURED

    rows = [[title, *(rate(f"{title}: {name}") for name in names)] for title in _requests.LOADS]
    return [["Operations per second", *names.values()], *rows]


def _one_thread(part: Part) -> Table:
    systems = _single_calls.SYSTEMS
    rows: Table = [[call, *(part.median(f"{call}: {system}") for system in systems)] for call in _single_calls.CALLS]
    return [["Operations per second", *systems], *rows]


def _reads_and_bulk_calls(part: Part) -> Table:
    rows: Table = [[title, part.median(title, "cpu_us"), row.promise] for title, row in _reads.ROWS.items()]
    return [["Call", "CPU time for one key, µs", "Promise"], *rows]


def _one_counter(part: Part) -> dict[str, Table]:
    def table(head: str, ways: Collection[str], figure: str) -> Table:
        rows = [[load, *(part.median(f"{load}: {way}", figure) for way in ways)] for load in _increments.LOADS]
        return [[head, *ways], *rows]

    return {
        "increments": table("Increments per second", _increments.WAYS, "rate"),
        "cost of increments": table("CPU time of an increment, µs", _increments.WAYS, "cpu_us"),
        "transactions of increments": table("Transactions per increment", _increments.OURS, "transactions"),
    }


def _handlers(part: Part) -> dict[str, Table]:
    def medians(scenario: str, figure: str) -> list[float]:
        return [part.median(f"{scenario}: {subject}", figure) for subject in SUBJECTS]

    def cost(title: str) -> list[str | float]:
        if f"{title}: {OURS}" not in part.cases:
            return [title, *[_NOT_MEASURED] * (len(SUBJECTS) + 1)]
        best = min(PEERS, key=lambda peer: part.median(f"{title}: {peer}", "cpu_ms"))
        return [title, *medians(title, "cpu_ms"), part.ratio(f"{title}: {best}", f"{title}: {OURS}", "cpu_ms")]

    p95s = ["timeout" if math.isinf(seconds) else seconds for seconds in medians("unequal", "p95_s")]
    return {
        "cost of handlers": [
            ["CPU time of a call, ms", *SUBJECTS, "Best peer, relative to synod"],
            *map(cost, COSTS),
        ],
        "handlers under load": [
            ["Under load", *SUBJECTS],
            ["Unequal workers: p95, s", *p95s],
            ["Overload: share of the capacity served in time", *medians("overload", "share")],
            ["Killed coordinator: failed calls", *map(_count, medians("killed", "failed"))],
        ],
    }


def _join(join: Part) -> Table:
    rows = [
        [title, (_count if title.startswith("Failed") else float)(join.median(title, "value"))] for title in join.cases
    ]
    return [["Three machines", "Measured"], *rows]


def _edge(part: Part) -> Table:
    rows = [
        [
            Verbatim(round_trip_ms),
            median(site / cell for site, cell in zip(figures["site_us"], figures["cell_us"], strict=True)),
            part.median(round_trip_ms, "idle_bytes_s"),
            part.median(round_trip_ms, "job_bytes_s"),
        ]
        for round_trip_ms, figures in part.cases.items()
    ]
    build = "compiled" if part.conditions["is_compiled"] else "pure Python"
    head = [f"CPU time of a read, relative to the cell ({build})", "Idle link, bytes/s", "With a job each second"]
    return [["Round trip, ms", *head], *rows]


def _conditions(parts: Mapping[str, Part]) -> Table:
    """List every value that occurs, so that a part from another day or machine shows."""
    conditions = [part.conditions for part in parts.values()]
    machines = [found["machine"] for found in conditions]
    return [
        ["Condition", "Value"],
        ["Date", _listed(machine["date"] for machine in machines)],
        ["Processor", _listed(machine["cpu"] for machine in machines)],
        ["Cores", _listed(str(machine["cores"]) for machine in machines)],
        ["Small disk sync, µs", parts["cell"].conditions["machine"]["sync_us"]],
        ["Python", _listed(machine["python"] for machine in machines)],
        ["Versions", _listed(" ".join(version) for found in conditions for version in found["versions"].items())],
        ["Failed HTTP writes under load", _count(sum(found["failed_writes"] for found in conditions))],
    ]


def _listed(texts: Iterable[str]) -> Verbatim:
    return Verbatim(", ".join(sorted(set(texts), key=str.lower)))


def _count(value: float) -> Verbatim:
    return Verbatim(f"{value:,.0f}")
