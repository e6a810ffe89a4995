"""Format a plan as human-readable text."""

import math

from synod.base import counted

from ._availability import YEAR_S
from ._costs import records_memory_bytes
from ._measured import PROCESSOR, PURE_PYTHON_FACTOR, RELEASE
from ._planner import Plan, Site

_UNITS = ((YEAR_S, "year"), (86_400.0, "day"), (3_600.0, "hour"), (60.0, "minute"), (1.0, "second"))


def duration(seconds: float) -> str:
    """Return a length of time in the largest unit that it has exactly once, or at least twice."""
    if math.isinf(seconds):
        return "an unlimited time"
    if seconds >= 1_000 * YEAR_S:
        return "over 1,000 years"
    for length, name in _UNITS:
        if seconds == length:
            return f"1 {name}"
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {name}s"
    return f"{seconds:.1f} seconds" if seconds >= 0.05 else "less than 0.1 seconds"


def as_text(plan: Plan, *, together_s: float = 3_600.0) -> str:
    """Return the plan in a few lines.

    Args:
        plan: to describe.
        together_s: downtime that affects all machines simultaneously, in seconds per year.
    """
    warnings = [f"Warning: {warning}." for warning in plan.warnings]
    parts = (_head(plan), "", *_table(plan), "", *_times(plan), *_failures(plan, together_s), *_sizes(plan), *warnings)
    return "\n".join(parts)


def _head(plan: Plan) -> str:
    observers = sum(site.observers for site in plan.sites)
    more = f" and {counted(observers, 'observer')}" if observers else ""
    survives = counted(plan.needs.survive, "failed machine") if plan.needs.survive else "no failed machine"
    return f"{counted(plan.voters, 'voter')}{more}: the cell survives {survives}."


def _table(plan: Plan) -> list[str]:
    width = max(4, *(len(site.name) for site in plan.sites))
    replicas = [_replicas(site) for site in plan.sites]
    wide = max(12, *map(len, replicas))
    rows = [
        f"{site.name:<{width}}  {have:<{wide}}  {site.write_ms:8.1f}  {site.read_ms:7.1f}"
        for site, have in zip(plan.sites, replicas, strict=True)
    ]
    return [f"{'site':<{width}}  {'replicas':<{wide}}  write ms  read ms", *rows]


def _replicas(site: Site) -> str:
    kinds = ((site.voters, "voter"), (site.observers, "observer"))
    return ", ".join(counted(number, kind) for number, kind in kinds if number)


def _times(plan: Plan) -> list[str]:
    own = f"{plan.needs.own_ms:.2g} ms"
    lines = [
        f"Add {own} of processing time to each latency. Reads are linearizable; local reads have no network delay."
    ]
    elsewhere = ", ".join(
        f"{site.name} {site.mean_write_ms_if_it_leads:.0f}"
        for site in plan.sites
        if site.mean_write_ms_if_it_leads is not None and site.name != plan.leader
    )
    if elsewhere:
        lines.append(
            f"Best leader site: {plan.leader}, with a mean write latency of {plan.mean_write_ms:.0f} ms "
            f"({elsewhere}). Move the leader with `synod transfer-leader --to ID`."
        )
    return lines


def _failures(plan: Plan, together_s: float) -> list[str]:
    cell, needs = plan.availability, plan.needs
    down, every, back = map(duration, (cell.down_s_per_year, needs.fails_every_s, needs.repaired_in_s))
    others = ", ".join(
        f"{counted(other.voters, 'voter')}: {duration(other.down_s_per_year)}"
        for other in plan.others
        if abs(other.voters - cell.voters) <= 2
    )
    lines = [
        (
            f"Expected downtime: {down} per year, if each machine fails independently every {every} and is repaired in "
            f"{back}."
        ),
        f"Expect one outage in {duration(cell.outage_every_s)}. Downtime with {others}.",
    ]
    if together_s >= 2 * cell.down_s_per_year > 0:
        times = f"{together_s / cell.down_s_per_year:,.0f}"
        lines.append(
            f"Failures that affect every machine add {duration(together_s)} per year, which is {times} times as much."
        )
    return lines


def _sizes(plan: Plan) -> list[str]:
    load, needs = plan.load, plan.needs
    is_asked = needs.writes_per_s or needs.reads_per_s
    busy = f" At your load, the leader uses {load.core_share:.0%} of a CPU core." if is_asked else ""
    memory = f"{plan.memory_bytes / 2**20:,.0f} MiB"
    session_s = plan.session_timeout_ms / 1_000
    lines = [
        f"Memory: {memory} per replica, and twice that while it installs a snapshot.",
        f"If the znodes are records of a service, allow {records_memory_bytes(needs) / 2**20:,.0f} MiB instead.",
        (
            f"Throughput: at most {load.writes_per_s_max:,.0f} writes per second with "
            f"{counted(needs.open_requests, 'concurrent request')}.{busy}"
        ),
        "A write here changes one znode. A service's transaction costs more: see docs/reference/performance.md.",
        f"The CPU estimates are for the compiled build of synod {RELEASE} with TLS, and are rounded up.",
        f"They were measured on this processor: {PROCESSOR}.",
        f"Pure Python takes about {PURE_PYTHON_FACTOR} times the CPU time per write.",
        (
            f"Timeouts: timing.election_timeout_ms = {plan.election_timeout_ms}, and a session timeout of at least "
            f"{session_s:g} s."
        ),
    ]
    if plan.lock_wait_s is not None and math.isfinite(plan.lock_wait_s):
        wait = f"{1_000 * plan.lock_wait_s:,.0f} ms"
        lines.append(
            f"Lock contention: a client waits {wait} for other clients on average, plus one write and one read."
        )
    return lines
