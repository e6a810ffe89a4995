"""Formats a report of `bench.state`."""

from collections.abc import Mapping
from statistics import median
from typing import Any, Final

from ._report import spread, table

CELL: Final = "State in the cell"
"""The case that all others are compared with."""

type Report = Mapping[str, Any]


def markdown(report: Report) -> str:
    """Return all tables of a report."""
    parts = [
        _conditions(report),
        _comparison(report, is_idempotent=False),
        "With an `Idempotency-Key` on every request:",
        _comparison(report, is_idempotent=True),
        _failures(report),
    ]
    return "\n\n".join([*parts, _limits(report["limits"])] if report["limits"] else parts)


def _conditions(report: Report) -> str:
    machine, load = report["machine"], report["load"]
    versions = ", ".join(f"{name} {version}" for name, version in report["versions"].items())
    other_cores = median(_median(row, "other_cores") for row in report["rows"])
    return (
        f"Measured on {machine['date']} with `python -m bench.state`: {load['callers']} callers, {load['keys']:,} keys, "
        f"and {load['turns']} turns of {load['turn_s']} s for each case.\n"
        f"The machine has {machine['cores']} cores ({machine['cpu']}), of which other processes used {other_cores:.1f}, "
        f"and a disk that takes {machine['sync_us']:,} µs for a small sync.\n"
        f"Versions: Python {machine['python']}, {versions}. "
        f"The application uses synod's {'compiled' if report['is_client_compiled'] else 'pure-Python'} build."
    )


def _comparison(report: Report, *, is_idempotent: bool) -> str:
    rows = [
        (
            row["title"],
            spread(_ratios(report, row), ".2f"),
            spread(_values(row, "cpu_us"), ",.0f"),
            f"{_median(row, 'instance_us'):,.0f}",
            spread(_values(row, "rate"), ",.0f"),
            f"{_median(row, 'p99_ms'):,.0f}",
        )
        for row in report["rows"]
        if row["is_idempotent"] == is_idempotent
    ]
    head = ("Store", "Relative CPU time", "CPU µs per write", "In the application", "Writes per second", "p99, ms")
    return table(head, rows)


def _failures(report: Report) -> str:
    failed = "; ".join(f"{title}: {count:,}" for title, count in report["failed_writes"].items() if count)
    return f"All counters passed the audit. {f'Writes that failed: {failed}.' if failed else 'No write failed.'}"


_LIMITS: Final = {
    "memory": [("Memory of a key with {state_bytes} bytes of state, in each replica", "{key_bytes:,.0f} bytes")],
    "responses": [
        (
            "Sustained rate with an `Idempotency-Key` that the default quota allows",
            "{quota_rate:,.0f} per second, with stored responses of {response_bytes:,.0f} bytes",
        ),
        (
            "Rate with an `Idempotency-Key` while responses are deleted after {kept_s:g} s",
            "{rate:,.0f} per second, at {cpu_us:,.0f} µs of CPU time each",
        ),
        ("Responses that are stored at the end of that load", "those of {backlog_s:.1f} s"),
    ],
    "lock": [
        ("p99 of acquiring and releasing a lock, on an idle cell", "{idle_p99_ms:.1f} ms"),
        ("The same beside {rate:,.0f} writes per second of {state_bytes:,} bytes", "{loaded_p99_ms:.1f} ms"),
    ],
    "failover": [
        (
            "Time until all keys of a killed instance are served again, with `fenced=True`",
            "{median_s:.2f} s, at most {worst_s:.2f} s",
        )
    ],
}


def _limits(limits: Report) -> str:
    rows = [[text.format(**figures) for text in row] for name, figures in limits.items() for row in _LIMITS[name]]
    return table((CELL, "Measured"), rows)


def _ratios(report: Report, row: Report) -> list[float]:
    """Return a case's CPU time in each round, divided by that of the cell with the same kind of request."""
    [cell] = (one for one in report["rows"] if (one["title"], one["is_idempotent"]) == (CELL, row["is_idempotent"]))
    pairs = zip(row["turns"], cell["turns"], strict=True)
    return [turn["cpu_us"] / cells["cpu_us"] for turn, cells in pairs if turn and cells] or [float("nan")]


def _values(row: Report, name: str) -> list[float]:
    """Return one figure of each turn in which a write was acknowledged."""
    return [turn[name] for turn in row["turns"] if turn] or [float("nan")]


def _median(row: Report, name: str) -> float:
    return median(_values(row, name))
