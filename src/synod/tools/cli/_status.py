"""`synod status`: print a table with the status of each replica.

The table includes replicas that are not serving clients, and replicas that are down.

`state` is a replica's role, or the reason why it is not serving. `sessions` counts the whole cell, and `connections`
only that replica. `staleness` is how old an observer's data can be at most. Warnings follow the table, such as a
certificate that expires soon or a blocked peer. For an unreachable replica, they say which replicas are still connected
to it, and how long the leader has had no response. A replica that is connected but unresponsive is usually frozen.

Edge sites have a table of their own, in which `age` is how old a site's data can be at most. They do not affect the exit
code. At a site, the command shows only that site.

With `--details`, `batch bytes` is the size of each log write, and `writes per sync` is how many shared a sync. Both
grow with the load. `log` is the log's disk space, which is trimmed after snapshots. `digest slot` and `snapshot slot`
are where the replica last compared its data with its peers, and last took a snapshot. Both are 0 in a new cell.
"""

import asyncio
import sys
import textwrap
import time
from typing import Final
lazy import shutil

import click

from synod.admin import Election, Probe, SiteStatus, silent_members, site_age, site_state, sites_of
from synod.base._internal import format_table
from synod.client._internal import find_credentials
from synod.runtime.dates import utc_time
from synod.tools.common import DONE, UNAVAILABLE, format_duration
lazy from synod.admin.findings import Observations, diagnose, english

from ._options import Command, cell_options, flag
from ._output import print_error, print_json
from ._survey import (
    CELL_OPTION_HINT,
    UNREACHABLE,
    FailedRow,
    Row,
    StatusCredentials,
    is_serving,
    probe_cell,
    row_of,
    with_status,
)

COLUMNS: Final = (
    "id",
    "address",
    "state",
    "applied slot",
    "lag",
    "sessions",
    "connections",
    "version",
    "feature level",
    "staleness",
    "last election",
)

NEVER_MS: Final = 253_402_300_799_000
"""The end of the year 9999, which is the expiry date of a certificate that never expires."""

NARROW: Final = ("version", "feature level", "staleness", "last election")
"""Columns that get lines of their own when the terminal is too narrow for the whole table."""

DETAILS: Final = (
    "id",
    "digest slot",
    "snapshot slot",
    "log",
    "batch bytes mean/p99/max",
    "writes per sync mean/p99/max",
    "sync ms p99/max",
    "loop lag ms p99/max",
    "heartbeat gap ms p99/max",
    "stalls",
    "elections",
)


EXPLAINED: Final = frozenset({"disk-lost", "not-a-member", "majority-lost"})
"""The findings that are printed below the table, because their rows alone look like a problem of the network."""

INDENT: Final = "      "


@click.command(cls=Command)
@flag("--details", about="also show batch sizes, disk syncs, delays and elections")
@cell_options(5.0)
def status(details: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Show each replica's state, lag and last election.

    The exit code is 0 if any replica is serving clients, and 3 otherwise. For a health check, use `synod doctor`.

    Example: synod status --cell 127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183
    """
    raise SystemExit(show_status(cell, timeout=timeout, as_json=as_json, details=details))


def show_status(hosts: str, *, timeout: float, as_json: bool, details: bool = False) -> int:
    """Print a row for each replica of the cell; return exit code 0 if any replica serves."""
    login = StatusCredentials.find(hosts)
    probes = asyncio.run(probe_cell(hosts, timeout, login=login))
    rows = [row_of(one, login) for one in probes]
    answered = with_status(rows)
    serving = any(map(is_serving, answered))
    leader = next((row["id"] for row in answered if row["state"] == "leader"), None)
    sites, silent = sites_of(answered), silent_members(answered)
    if as_json:
        print_json({"serving": serving, "leader": leader, "replicas": rows, "silent": silent, "sites": sites})
    else:
        width = _width()
        shown = [_tls_row(one, hosts) if one.failure == "tls" else row for one, row in zip(probes, rows, strict=True)]
        sys.stdout.write("".join(f"{line}\n" for line in table(shown, width, bold=sys.stdout.isatty())))
        if details:
            sys.stdout.write("".join(f"{line}\n" for line in ("", *details_table(answered))))
        sys.stdout.write("".join(f"replica {row['id']}: {danger}\n" for row in answered for danger in row["dangers"]))
        sys.stdout.write("".join(f"{line}\n" for line in _explanations(probes)))
        sys.stdout.write("".join(f"{line}\n" for line in sites_table(sites)))
    if all(row["state"] == UNREACHABLE for row in rows):
        print_error(f"no replica of {hosts} responds. Is the cell running? {CELL_OPTION_HINT}")
    return DONE if serving else UNAVAILABLE


def _tls_row(probe: Probe, hosts: str) -> FailedRow:
    """Return the table's row for a failed handshake, whose reason is too long for a column."""
    reason = probe.reason
    if "ca.pem did not sign" in reason and find_credentials(hosts).is_from_secret:
        reason = "the replica does not use your secret. Set SYNOD_SECRET or SYNOD_SECRET_FILE to the cell's secret"
    return FailedRow(address=str(probe.address), state="TLS failed", reason=f"TLS failed: {reason}")


def _explanations(probes: list[Probe]) -> list[str]:
    """Return a line for each finding in `EXPLAINED`."""
    if all(one.status and one.status["readable"] for one in probes):
        return []
    findings = diagnose(Observations(time.time_ns() // 1_000_000, probes)).findings
    return [f"{english(one.problem)}. {' '.join(map(english, one.advice))}" for one in findings if one.id in EXPLAINED]


def _width() -> int:
    if not sys.stdout.isatty():
        return 1000
    return shutil.get_terminal_size((1000, 24)).columns


def table(rows: list[Row | FailedRow], width: int, *, bold: bool = False, now: float | None = None) -> list[str]:
    """Return the lines of the table. If it is wider than `width`, some columns get lines of their own."""
    answered = with_status(rows)
    lag = {peer["id"]: peer["lag"] for row in answered for peer in row["peers"] if peer["lag"] is not None}
    cells = [list(COLUMNS), *(_cells(row, lag, time.time() if now is None else now) for row in rows)]
    lines = format_table(cells)
    if max(map(len, lines)) > width:
        first = [at for at, name in enumerate(COLUMNS) if name not in NARROW]
        second = [at for at, name in enumerate(COLUMNS) if name in NARROW]
        short = format_table([[line[at] for at in first] for line in cells])
        lines = [short[0]]
        for text, line in zip(short[1:], cells[1:], strict=True):
            lines.append(text)
            for at in second if line[-1] else ():
                more = f"{COLUMNS[at]}: {line[at]}"
                lines += textwrap.wrap(more, max(width, 20), initial_indent=INDENT, subsequent_indent=2 * INDENT)
    if bold:
        lines[0] = f"\x1b[1m{lines[0]}\x1b[0m"
    ends = [tls["expires_ms"] for row in answered if (tls := row["tls"])]
    if ends and min(ends) >= NEVER_MS:
        lines.append("the certificates never expire")
    elif ends:
        lines.append(f"the earliest certificate expires on {utc_time(min(ends) // 1000):%Y-%m-%d}")
    lines += dict.fromkeys(row["reason"] for row in rows if "reason" in row)
    for member in silent_members(answered):
        heard = ", ".join(map(str, member["connected_to"]))
        noun, verb = ("replicas", "are") if len(member["connected_to"]) > 1 else ("replica", "is")
        who = f"{noun} {heard} {verb} connected to it" if heard else "no replica is connected to it"
        if member["silent_ms"] is not None:
            who = f"it is connected to {noun} {heard}, but has been {silent_for(member['silent_ms'])}"
        lines.append(f"replica {member['id']} (peer address {member['peer_address']}) did not respond; {who}")
    return lines


def sites_table(sites: list[SiteStatus]) -> list[str]:
    """Return an empty line, the table of the edge sites, and why any were rejected; nothing without sites."""
    rows = [[one["name"], str(one["id"]), site_state(one), site_age(one), one["version"] or "-"] for one in sites]
    reasons = [f"{one['name']}: {one['rejected']}" for one in sites if one["rejected"]]
    return ["", *format_table([["edge site", "id", "state", "age", "version"], *rows]), *reasons] if sites else []


def details_table(rows: list[Row]) -> list[str]:
    """Return the lines of a second table: log, snapshots, batch sizes, disk syncs, delays and elections."""
    return format_table([list(DETAILS), *map(_details, rows)])


def _details(row: Row) -> list[str]:
    measures = row["measures"]
    delays = measures["sync_seconds"], measures["loop_lag_seconds"], measures["heartbeat_gap_seconds"]
    ms = [f"{delay['p99'] * 1000:.1f} / {delay['max'] * 1000:.1f}" for delay in delays]
    batch, shared = measures["batch_bytes"], measures["sync_writes"]
    disk = [
        f"{row['log_bytes'] / 1e6:.1f} MB",
        f"{batch['mean']:.0f} / {batch['p99']:.0f} / {batch['max']:.0f}",
        f"{shared['mean']:.1f} / {shared['p99']:.0f} / {shared['max']:.0f}",
    ]
    stalls = ", ".join(f"{what} {count}" for what, count in measures["stalls"].items())
    elections = ", ".join(f"{reason} {count}" for reason, count in measures["elections"].items() if count)
    slots = [str(row["digest_slot"]), str(row["snapshot_slot"])]
    return [str(row["id"]), *slots, *disk, *ms, stalls, elections]


def _cells(row: Row | FailedRow, lag: dict[int, int], now: float) -> list[str]:
    if "id" not in row:
        return ["-", row["address"], row["state"], *[""] * (len(COLUMNS) - 3)]
    behind = "0" if row["role"] == "leader" else str(lag.get(row["id"], "?"))
    core = "" if row["compiled"] else " (pure)"
    return [
        str(row["id"]),
        row["address"],
        row["state"],
        str(row["applied_slot"]),
        behind,
        str(row["sessions"]),
        str(row["connections"]),
        row["version"] + core,
        f"{row['feature_level']} of {row['supported_level']}",
        _age(row["age_ms"]),
        _election(row["last_election"], now),
    ]


def _age(age_ms: int | None) -> str:
    """Return how old a replica's state is at most; `-` if the replica does not watch it, or does not know it."""
    return "-" if age_ms is None else format_duration(age_ms / 1000)


def _election(last: Election | None, now: float) -> str:
    if last is None:
        return "none"
    return f"{format_duration(now - last['at_ms'] / 1000)} ago: {last['text']}"


def silent_for(silent_ms: int) -> str:
    """Return the silence of a peer as text, at least one second."""
    return f"unresponsive for {format_duration(max(1.0, silent_ms / 1000))}"
