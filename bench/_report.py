"""Format the figures as a table, with ratios."""

import os
import platform
import sysconfig
import time
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path
from statistics import median, quantiles
from typing import Any, Final

OVER_TLS: Final = " over TLS"
"""Suffix of the names of systems that use TLS for clients and between servers."""


def machine() -> dict[str, Any]:
    """Describe this machine."""
    model = next(
        (
            line.partition(":")[2].strip()
            for line in Path("/proc/cpuinfo").read_text().splitlines()
            if "model name" in line
        ),
        platform.machine(),
    )
    # Debian's Python has profile-guided optimization without this option, so its absence proves nothing.
    has_pgo = "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")
    return {
        "date": time.strftime("%Y-%m-%d"),
        "cpu": model,
        "cores": len(os.sched_getaffinity(0)),
        "memory_gb": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 1e9, 1),
        "kernel": platform.release(),
        "python": platform.python_version() + (" (PGO)" if has_pgo else ""),
    }


def software(*packages: str) -> dict[str, str]:
    """Return the versions of installed packages."""
    return {package: metadata.version(package) for package in packages}


def spread(values: Sequence[float], spec: str) -> str:
    """Format the median, followed by the quartiles unless they are equal."""
    low, middle, high = quantiles(values, method="inclusive") if len(values) > 1 else [values[0]] * 3
    return f"{middle:{spec}}" + (f" ({low:{spec}} to {high:{spec}})" if low < high else "")


def two_digits(value: float) -> str:
    """Format a number with two significant digits."""
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 10 or not rounded else f"{rounded:#.2g}"


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table whose first column has the titles."""
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def summary(samples: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Return the median of each system's samples."""
    return {system: median(values) for system, values in samples.items() if values}


def ratios(values: Mapping[str, float], ours: Sequence[str], *, more_is_better: bool) -> dict[str, float]:
    """Return the ratio of each variant of synod to the better peer; above 1, synod is better. Empty without a peer."""
    peers = [value for name, value in values.items() if name not in ours]
    if not peers:
        return {}
    best = max(peers) if more_is_better else min(peers)
    found = {name: (values[name], best) if more_is_better else (best, values[name]) for name in ours if name in values}
    return {name: above / below for name, (above, below) in found.items() if below}


def is_over_tls(document: Mapping[str, Any]) -> bool:
    """Whether a report compares connections with and without TLS."""
    return any(name.endswith(OVER_TLS) for name in document["systems"])


def markdown(document: Mapping[str, Any]) -> str:
    """Format the whole report as a Markdown table."""
    if is_over_tls(document):
        return _over_tls(document)
    names, ours = list(document["systems"]), document["ours"]
    head = ["row", *names, *(f"{name}: better peer" for name in ours)]
    each = " / ".join(names)
    head += [
        "floor",
        f"p99 ms: {each}",
        f"CPU us of all servers: {each}",
        f"generator, cores: {each}",
        f"others, cores: {each}",
    ]
    lines = [" | ".join(head), " | ".join(["---"] + ["---:"] * (len(head) - 1))]
    for row in document["rows"]:
        cells = [row["title"]]
        cells += [figure(row["values"].get(name), row["unit"]) for name in names]
        cells += [f"{row['ratios'][name]:.2f}" if name in row["ratios"] else "-" for name in ours]
        floor = row.get("floor")
        cells.append(f"{floor['rate']:,.0f} ({floor['servers_cpu_us']:.1f} us)" if floor else "")
        cells.append(_each(row, "p99_ms", names, "1f") or row.get("note", ""))
        cells += [_each(row, key, names, form) for key, form in EACH]
        lines.append(" | ".join(cells))
    return "\n".join(f"| {line} |" for line in lines)


def _over_tls(document: Mapping[str, Any]) -> str:
    """Format a report of `--tls`: synod with and without TLS, their ratio, and the ratio to ZooKeeper with TLS."""
    names, ours = list(document["systems"]), [name for name in document["ours"] if name.endswith(OVER_TLS)]
    each = " / ".join(names)
    head = ["row", *names, *(f"{name}: plain" for name in ours), *(f"{name}: peer" for name in ours)]
    head += [f"CPU us of all servers: {each}", f"generator, cores: {each}"]
    lines = [" | ".join(head), " | ".join(["---"] + ["---:"] * (len(head) - 1))]
    for row in document["rows"]:
        cells = [row["title"], *(figure(row["values"].get(name), row["unit"]) for name in names)]
        for found in (row.get("over_plain", {}), row["ratios"]):
            cells += [f"{found[name]:.2f}" if name in found else "" for name in ours]
        cells += [_each(row, key, names, form) for key, form in EACH[:2]]
        lines.append(" | ".join(cells))
    return "\n".join(f"| {line} |" for line in lines)


EACH: Final = (("servers_cpu_us", "1f"), ("generator_cores", "2f"), ("others_cores", "2f"))


def _each(row: Mapping[str, Any], key: str, names: Sequence[str], form: str) -> str:
    """Return one cell with the figures of all systems; for gaps, their number."""
    if key == "p99_ms" and (gaps := row.get("gaps_s")):
        return "of " + " / ".join(str(len(gaps.get(name, ()))) for name in names)
    figures = row.get(key)
    return " / ".join(f"{figures[name]:.{form}}" if name in figures else "-" for name in names) if figures else ""


def heading(document: Mapping[str, Any]) -> str:
    """Return the lines above the table: date, machine, versions."""
    facts = document["machine"]
    disk = facts.get("disk")
    where = (
        f"{facts['date']}, {facts['cores']} cores of {facts['cpu']}, {facts['memory_gb']} GB, "
        f"Linux {facts['kernel']}, Python {facts['python']}, {facts.get('replicas', 3)} replicas"
    )
    lines = [where, ", ".join(f"{name} {version}" for name, version in document["systems"].items())]
    if disk:
        lines.append(f"the disk: {disk['synced_mb_s']} MB/s synced, {disk['sync_us']} us for one small sync")
    if effort := document.get("effort"):
        lines.append(
            f"{effort['turns']} turns of {effort['measure_s']:g} s after {effort['warm_s']:g} s of warm-up, and "
            f"{effort['headline_turns']} turns of the rows write 1:1 and write 64:1"
        )
    return "  \n".join(lines)


def figure(value: float | None, unit: str) -> str:
    """Format a figure of a row."""
    if value is None:
        return "-"
    if unit in ("1/s", "elections"):
        return f"{value:,.0f}"
    return f"{value:.3f} {unit}" if unit in ("s", "cores") else f"{value:.1f} {unit}"
