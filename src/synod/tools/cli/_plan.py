"""`synod plan`: the options of the capacity planner in `synod.tools.plan`."""

import dataclasses
import math
import sys
from typing import Any

import click

from synod.base import UserError
lazy from synod.tools.plan import ContendedLock, Requirements, as_text, make_plan

from ._options import Command, Seconds, json_option, option
from ._output import print_json
lazy from ._plan_measure import write_ms

_COUNT = click.IntRange(min=0)

_RATE = click.FloatRange(min=0)


@click.command(
    cls=Command,
    sections={
        "Load": "--writes --reads --requests --sessions --znodes --value --hold --wanted",
        "Sites": "--sites --rtt --readers",
        "Failures": "--survive --machine-fails --repair --together",
    },
)
@option(
    "--sites",
    metavar="NAME,...",
    default="here",
    about="the sites (data centers, zones or regions) that have clients; each can host replicas",
)
@option("--rtt", metavar="A-B=MS,...", default="", about="the round-trip times between sites, in milliseconds")
@option("--readers", metavar="NAME,...", default="", about="additional sites whose clients mostly read")
@option(
    "--survive", type=_COUNT, metavar="N", default=1, about="the number of simultaneous machine failures to survive"
)
@option(
    "--machine-fails",
    type=Seconds(1),
    metavar="SECONDS",
    default="90d",
    about="the mean time between failures of one machine",
)
@option(
    "--repair",
    type=Seconds(1),
    metavar="SECONDS",
    default=3_600.0,
    about="the mean time to repair or replace a failed machine",
)
@option(
    "--together",
    type=Seconds(),
    metavar="SECONDS",
    default=3_600.0,
    about="the expected downtime per year from failures that affect every machine, such as a switch outage",
)
@option("--znodes", type=_COUNT, metavar="N", default=10_000, about="the number of znodes")
@option("--value", type=_COUNT, metavar="BYTES", default=100, about="the typical size of a znode's value")
@option("--sessions", type=_COUNT, metavar="N", default=100, about="the number of connected clients")
@option("--writes", type=_RATE, metavar="N", default=0.0, about="writes per second, across the whole cell")
@option("--reads", type=_RATE, metavar="N", default=0.0, about="reads per second, across the whole cell")
@option("--requests", type=click.IntRange(min=1), metavar="N", default=64, about="the number of concurrent writes")
@option("--hold", type=Seconds(), metavar="SECONDS", about="how long a client holds the most contended lock")
@option("--wanted", type=_RATE, metavar="N", about="how many times per second clients request that lock")
@option(
    "--measure",
    metavar="DIR",
    about="measure this machine's write latency by running a cell in this directory for a few seconds",
)
@json_option
def plan(**given: Any) -> None:  # noqa: ANN401 -- one value for each option above
    """Estimate how many replicas you need, and where.

    Also estimates the cell's latency, throughput, memory and availability.

    Example: synod plan --sites A,B,C --rtt A-B=10,A-C=40,B-C=36 --machine-fails 30d --repair 30m
    """
    sites, readers = _names(given["sites"]), _names(given["readers"])
    if (given["hold"] is None) != (given["wanted"] is None):
        raise UserError("to plan for a lock, pass both --hold and --wanted")
    needs = Requirements(
        sites=sites,
        readers=readers,
        round_trips_ms=_round_trips(given["rtt"], (*sites, *readers)),
        survive=given["survive"],
        fails_every_s=given["machine_fails"],
        repaired_in_s=given["repair"],
        znodes=given["znodes"],
        value_bytes=given["value"],
        sessions=given["sessions"],
        writes_per_s=given["writes"],
        reads_per_s=given["reads"],
        open_requests=given["requests"],
        lock=None if given["hold"] is None else ContendedLock(given["hold"], given["wanted"]),
    )
    if given["measure"] is not None:
        needs = dataclasses.replace(needs, own_ms=write_ms(given["measure"]))
    made = make_plan(needs)
    if given["as_json"]:
        print_json(_plain(dataclasses.asdict(made)))
    else:
        sys.stdout.write(as_text(made, together_s=given["together"]) + "\n")


def _names(text: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in text.split(",") if name.strip())


def _round_trips(text: str, names: tuple[str, ...]) -> dict[tuple[str, str], float]:
    """Parse `A-B=10,A-C=40`. Names may contain dashes, so each dash is tried.

    Raises:
        UserError: a part is no distance between two of the sites.
    """
    found: dict[tuple[str, str], float] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        pair, _, number = part.rpartition("=")
        dashes = [place for place, letter in enumerate(pair) if letter == "-"]
        ends = [(pair[:place].strip(), pair[place + 1 :].strip()) for place in dashes]
        known = [(a, b) for a, b in ends if a in names and b in names]
        if len(known) != 1:
            raise UserError(f"--rtt must be SITE-SITE=MILLISECONDS, with names from --sites or --readers, got {part!r}")
        try:
            trip = float(number.strip().removesuffix("ms"))
        except ValueError:
            raise UserError(f"--rtt needs a number of milliseconds after the `=`, got {part!r}") from None
        if found.setdefault(known[0], trip) != trip:
            raise UserError(f"--rtt lists {pair} twice")
    return found


def _plain(value: Any) -> Any:  # noqa: ANN401 -- any value of a plan
    """Return the value for JSON: pairs of names as `A-B`, and no infinite numbers."""
    if isinstance(value, dict):
        return {"-".join(key) if isinstance(key, tuple) else key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    return None if isinstance(value, float) and math.isinf(value) else value
