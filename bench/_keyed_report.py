"""Formats the reports of `bench.keys`."""

from collections.abc import Mapping
from statistics import median
from typing import Any, Final

from ._report import spread, table

BARE: Final = "bare"
SERVICE: Final = "Service"

type Report = Mapping[str, Any]


def values(load: Report, way: str, figure: str) -> list[float]:
    """Return one figure of each turn of a way."""
    return [turn[figure] for turn in load["ways"][way]["turns"]]


def paired(load: Report, way: str, base: str, figure: str = "rate") -> list[float]:
    """Return a way's figure in each round, divided by that of another way in the same round."""
    return [own / other for own, other in zip(values(load, way, figure), values(load, base, figure), strict=True)]


def is_growth(report: Report) -> bool:
    """Whether a report is one of `--growth`."""
    return bool(report["effort"]["idle_s"])


def markdown(report: Report) -> str:
    """Return all tables of a report."""
    return "\n\n".join([growth(report) if is_growth(report) else comparison(report), conditions(report)])


def comparison(report: Report) -> str:
    """Return a table with a line for each load and way."""
    rows = [
        (
            f"{load['title']}: {way}",
            f"{median(values(load, way, 'rate')):,.0f}",
            spread(paired(load, way, BARE), ".2f"),
            spread(paired(load, SERVICE, way), ".2f") if SERVICE in load["ways"] and way not in (BARE, SERVICE) else "",
            f"{median(values(load, way, 'instances_us')):,.0f}",
            f"{median(values(load, way, 'servers_us')):,.0f}",
            f"{median(values(load, way, 'p50_ms')):.1f}",
            f"{median(values(load, way, 'p99_ms')):.1f}",
        )
        for load in report["loads"]
        for way in load["ways"]
    ]
    head = ("Load and way", "Writes per second", "Relative to bare", "`Service` relative to it")
    return table((*head, "CPU µs in the instances", "In the servers", "p50, ms", "p99, ms"), rows)


def growth(report: Report) -> str:
    """Return a table with a line for each number of instances."""
    rows = [
        (
            f"{load['instances']}" + f": {way}" * (way != SERVICE),
            f"{median(values(load, BARE, 'instances_us')):,.0f}",
            f"{median(values(load, way, 'instances_us')):,.0f}",
            spread(paired(load, way, BARE, "instances_us"), ".2f"),
            " / ".join(
                f"{100 * load['ways'][one]['idle']['instances_cores'] / load['instances']:.2f}" for one in (BARE, way)
            ),
            f"{100 * figures['idle'].get('servers_cores', 0):.1f}",
            " / ".join(f"{load['ways'][one]['idle']['memory_mib']:.0f}" for one in (BARE, way)),
        )
        for load in report["loads"]
        for way, figures in load["ways"].items()
        if way != BARE
    ]
    head = ("Instances", "CPU µs per write, bare", "As a `Service`", "Relative CPU time")
    idle = ("Idle instance, % of a core: bare / `Service`", "Idle cell, % of a core")
    return table((*head, *idle, "MiB per instance: bare / `Service`"), rows)


def conditions(report: Report) -> str:
    """Return when, how and on what a report was measured, and whether any write was refused."""
    machine, effort = report["machine"], report["effort"]
    refused = "; ".join(
        f"{load['title']}, {way}: {figures['refused']:,}"
        for load in report["loads"]
        for way, figures in load["ways"].items()
        if figures["refused"]
    )
    others = median(cores for load in report["loads"] for cores in values(load, BARE, "other_cores"))
    return (
        f"Measured on {machine['date']} with `python -m bench.keys{' --growth' * is_growth(report)}`: "
        f"{effort['turns']} turns of {effort['turn_s']} s for each way. "
        f"{f'Writes that were refused: {refused}.' if refused else 'No write was refused.'}\n"
        f"The machine has {machine['cores']} cores ({machine['cpu']}), of which other processes used {others:.1f}.\n"
        f"Versions: Python {machine['python']}, {', '.join(map(' '.join, report['versions'].items()))}."
    )
