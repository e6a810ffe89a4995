"""What stored calls and watchers cost: `python -m bench.timers`.

`_timers_cost` compares writes with those of Restate. `_timers_scale` measures many timers and many watchers.
Each part fails unless all of its work was done exactly once.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from ._proc import sessions_allowed
from ._report import machine, table, two_digits
from ._timers_cost import ROUTES, cost
from ._timers_scale import backlog, watch
from ._timers_systems import RestateCalls, synod_calls


class Effort(NamedTuple):
    """The size of a run."""

    turns: int
    writes: int  # in a turn
    timers: Sequence[int]
    observe_s: float  # in a full run, the time between two scans
    watchers: Sequence[int]
    changes: int  # of the watched key


FULL: Final = Effort(turns=5, writes=600, timers=(10_000, 100_000), observe_s=10, watchers=(100, 1_000), changes=30)
SMOKE: Final = Effort(turns=1, writes=10, timers=(60,), observe_s=0.1, watchers=(3,), changes=2)

_BACKLOG_ROWS: Final = {
    "median_ms": "Lateness of other timers, median, ms",
    "p99_ms": "Lateness of other timers, p99, ms",
    "load_average": "Load average meanwhile",
    "idle_cpu_percent": "CPU use without requests, % of a core",
    "replica_mib": "Added memory of a replica, MiB",
    "instance_mib": "Added memory of the instance, MiB",
    "drain_s": "All due together: time to drain, s",
    "drain_cpu_s": "All due together: CPU time, s",
    "drain_instance_mib": "All due together: added memory of the instance, MiB",
    "drain_load_average": "All due together: load average",
}
_WATCH_ROWS: Final = {
    "median_ms": "Delay, median, ms",
    "p99_ms": "Delay, p99, ms",
    "cpu_ms": "CPU time per change, ms",
    "load_average": "Load average",
}


def measure_cost(directory: Path, effort: Effort) -> dict[str, Any]:
    systems = {"synod": synod_calls(directory / "synod")}
    if need := RestateCalls.missing():
        print(f"Restate is skipped: it needs {need}", file=sys.stderr)
    else:
        systems["Restate"] = RestateCalls(directory / "restate", 1)
    with ExitStack() as running:
        fronts = {name: running.enter_context(system) for name, system in systems.items()}
        return cost(fronts, turns=effort.turns, writes=effort.writes)


def measure_backlog(directory: Path, effort: Effort) -> list[dict[str, float]]:
    found = []
    for number, timers in enumerate(effort.timers):
        with synod_calls(directory / f"backlog{number}") as front:
            found.append(backlog(front, timers, effort.observe_s))
    return found


def measure_watch(directory: Path, effort: Effort) -> list[dict[str, float]]:
    sessions_allowed(max(effort.watchers))
    with synod_calls(directory / "watch") as front:
        return [asyncio.run(watch(front, watchers, effort.changes)) for watchers in effort.watchers]


def cost_table(found: Mapping[str, Any]) -> str:
    """Format the CPU times. A ratio is the median of the ratios within each round, so that drift cancels."""
    cpu_us = found["cpu_us"]
    own, others = cpu_us["synod"], [system for system in cpu_us if system != "synod"]
    rows = []
    for route, title in ROUTES.items():
        ratios = [
            two_digits(median(a / b for a, b in zip(own[route], base, strict=True)))
            for base in (own["add"], *(cpu_us[system][route] for system in others))
        ]
        rows.append([title, two_digits(median(own[route])), *ratios])
    text = table(["Operation", "CPU time, µs", *(f"Relative to {base}" for base in ("a plain write", *others))], rows)
    failed = [f"{count:,} writes to {system} failed." for system, count in found["failed_writes"].items() if count]
    return "\n\n".join([text, *failed])


def _scale_table(head: str, titles: Mapping[str, str], runs: Sequence[Mapping[str, float]]) -> str:
    rows = [[title, *(two_digits(run[field]) for run in runs)] for field, title in titles.items()]
    return table([head, *(f"{run['count']:,}" for run in runs)], rows)


_PARTS: Final = {
    "cost": (measure_cost, cost_table),
    "backlog": (measure_backlog, lambda runs: _scale_table("Pending timers", _BACKLOG_ROWS, runs)),
    "watch": (measure_watch, lambda runs: _scale_table("Watchers of one key", _WATCH_ROWS, runs)),
}


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.timers", description=__doc__.partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=list(_PARTS), help="the default is all")
    parser.add_argument("--turns", type=int, help=f"of each kind of write; the default is {FULL.turns}")
    parser.add_argument("--timers", type=int, nargs="+", help=f"sizes of the backlog; the default is {FULL.timers}")
    parser.add_argument("--data", default="/var/tmp", help="a directory on the disk to use; the default is %(default)s")
    parser.add_argument("--json", type=Path, help="write the results to this file as well")
    options = parser.parse_args(arguments)
    effort = SMOKE if options.smoke else FULL
    effort = effort._replace(turns=options.turns or effort.turns, timers=options.timers or effort.timers)
    began = time.monotonic()
    report: dict[str, Any] = {"machine": machine(), "load": effort._asdict()}
    for part in options.parts:
        measure, formatted = _PARTS[part]
        print(f"measuring: {part}", file=sys.stderr)
        with tempfile.TemporaryDirectory(prefix="synod-bench-", dir=options.data) as directory:
            report[part] = measure(Path(directory), effort)
        report["duration_s"] = time.monotonic() - began
        print(formatted(report[part]), end="\n\n", flush=True)
        if options.json:
            options.json.write_text(json.dumps(report, indent=1) + "\n")


if __name__ == "__main__":
    main()
