"""Measure synod over long links, beside Debian's ZooKeeper: `python -m bench.distance`; three to four minutes.

It prints three tables: writes to voters that are far apart, reads at a far observer, and a silent cut of that observer's
link. The systems run one after the other on this machine. `_links` makes the distance, `_far_peers` starts the systems,
`_far_writes` and `_site` measure.

`--only edge` prints a fourth table instead, with the costs of an edge site (`_edge_costs`). It needs root.
"""

import argparse
import contextlib
import logging
import math
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from synod.tools.torment import why_no_namespaces

from ._edge_costs import edge_costs
from ._far_peers import ONE_SLOT, SITE, FarCell, FarZooKeeper
from ._far_writes import ARRIVALS_PER_S, CLIENTS, arriving, waiting, writers
from ._links import NEAR, Links
from ._site import WRITES_WITHIN_S, Outage, Reader, create_flag, kazoo_reader, outages, read_latencies, synod_reader
from .peers import Peer, zookeeper_command

VOTERS_APART_MS: Final = 40
SITE_AWAY_MS: Final = 80

type Start = Callable[[Path, Links], Peer]
type Connect = Callable[[str], contextlib.AbstractContextManager[Reader]]


class Lengths(NamedTuple):
    """The seconds of each warm-up, of a measurement, and of the cut. A JVM needs some 10 s of writes for its full rate."""

    warm_writes_s: float
    warm_reads_s: float
    measure_s: float
    cut_s: float


class Site(NamedTuple):
    """A system with a far observer, and the clients at that observer."""

    name: str
    start: Start
    clients: Sequence[Connect] = (kazoo_reader,)
    is_cut: bool = True
    is_quick: bool = False


FULL: Final = Lengths(warm_writes_s=10.0, warm_reads_s=1.5, measure_s=3.0, cut_s=20.0)
QUICK: Final = Lengths(warm_writes_s=1.0, warm_reads_s=0.5, measure_s=1.0, cut_s=6.0)

VOTERS: Final[Mapping[str, Start]] = {
    "synod, one slot in flight": partial(FarCell, command=ONE_SLOT),
    "synod": FarCell,
    "ZooKeeper": FarZooKeeper,
}

READ_ONLY_MODE: Final = ("-Dreadonlymode.enabled=true",)
LOCAL_SESSIONS: Final = {"localSessionsEnabled": "true", "localSessionsUpgradingEnabled": "true"}
SHORT_TICKS: Final = {"tickTime": 100, "initLimit": 200, "maxSessionTimeout": 40_000}
"""The observer gives up a silent leader after 500 ms, as synod's does, instead of 10 s. The other limits stay as they are."""
SHORT_BACKOFF: Final = ("-Dzookeeper.fastleader.maxNotificationInterval=500",)
"""The observer asks for a leader twice a second. By default it doubles the pause, up to a minute."""

_cell: Final = partial(FarCell, has_site=True)
_ensemble: Final = partial(FarZooKeeper, has_site=True, jvm=READ_ONLY_MODE)
SITES: Final = (
    Site(
        "synod",
        _cell,
        (partial(synod_reader, read_only=True), partial(synod_reader, read_only=False), kazoo_reader),
        is_quick=True,
    ),
    Site('synod, `reads = "sequential"`', partial(_cell, settings={"reads": "sequential"}), is_cut=False),
    Site("ZooKeeper, `readonlymode`", _ensemble),
    Site("ZooKeeper, `readonlymode`, local sessions", partial(_ensemble, settings=LOCAL_SESSIONS)),
    Site(
        "ZooKeeper, `readonlymode`, local sessions, ticks of 100 ms",
        partial(_ensemble, jvm=READ_ONLY_MODE + SHORT_BACKOFF, settings=LOCAL_SESSIONS | SHORT_TICKS),
        is_quick=True,
    ),
)


@contextlib.contextmanager
def _running(start: Start, round_trip_ms: int) -> Iterator[tuple[Peer, Links]]:
    with (
        tempfile.TemporaryDirectory(prefix="synod-distance-") as directory,
        Links(round_trip_ms / 1_000) as links,
        start(Path(directory), links) as system,
    ):
        yield system, links


def _row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def _head(title: str, names: Sequence[str], figures: Sequence[str]) -> None:
    print(f"\n{title}\n")
    _row(*names, *figures)
    _row(*["---"] * len(names), *["---:"] * len(figures))


def _compare_writes(voters: Mapping[str, Start], lengths: Lengths) -> None:
    _head(
        f"Writes to three voters, {VOTERS_APART_MS} ms of round trip apart. {CLIENTS} clients, spread over them, "
        f"each wait for their answer, or send {ARRIVALS_PER_S} writes a second in all at random times.",
        ["system"],
        ["waiting: writes/s", "median ms", "at random: writes/s", "median ms"],
    )
    for name, start in voters.items():
        with _running(start, VOTERS_APART_MS) as (system, _), writers(system) as clients:
            loads = (
                waiting(clients, warm_s=lengths.warm_writes_s, seconds=2 * lengths.measure_s),
                arriving(clients, seconds=lengths.measure_s),
            )
        _row(name, *(text for load in loads for text in (f"{load.rate:,.0f}", f"{load.p50_ms:.1f}")))


def _compare_sites(sites: Sequence[Site], lengths: Lengths) -> None:
    _head(
        f"Reads of one client at an observer, {SITE_AWAY_MS} ms of round trip from its voters.",
        ["system", "client"],
        ["median ms", "p99 ms", "reads"],
    )
    cuts: list[Sequence[str]] = []
    for site in sites:
        with _running(site.start, SITE_AWAY_MS) as (system, links), contextlib.ExitStack() as stack:
            host = f"{NEAR}:{system.ports[SITE]}"
            create_flag(host)
            readers = [stack.enter_context(connect(host)) for connect in site.clients]
            for reader in readers:
                read_latencies(reader, lengths.warm_reads_s)
                took = read_latencies(reader, lengths.measure_s)
                p50_ms, p99_ms = 1e3 * median(took), 1e3 * took[len(took) * 99 // 100]
                _row(site.name, reader.name, f"{p50_ms:.2f}", f"{p99_ms:.2f}", f"{len(took):,}")
            if site.is_cut:
                for reader, outage in zip(readers, outages(readers, links, lengths.cut_s), strict=True):
                    cuts.append((site.name, reader.name, *_described(outage)))
    _head(
        f"The link of that observer is cut silently for {lengths.cut_s:.0f} s.",
        ["system", "client"],
        ["reads stop, after the cut", "reads again, after the cut", "writes, after the link is back"],
    )
    for cells in cuts:
        _row(*cells)


def _print_edge_costs(lengths: Lengths) -> None:
    with tempfile.TemporaryDirectory(prefix="synod-distance-") as directory:
        costs = edge_costs(Path(directory), turns=round(3 * lengths.measure_s), idle_s=lengths.cut_s)
    _head(
        "An edge site of three voters: the CPU time of an HTTP read, and the IP traffic of its link.",
        ["round trip, ms"],
        ["read, µs", "relative to the cell", "idle, bytes/s", "with a job each second, bytes/s"],
    )
    for round_trip_ms, turns in costs.items():
        read_us = median(turn["site_us"] for turn in turns)
        ratio = median(turn["site_us"] / turn["cell_us"] for turn in turns)
        rates = (f"{turns[0][name]:,.0f}" for name in ("idle_bytes_s", "job_bytes_s"))
        _row(round_trip_ms, f"{read_us:,.0f}", f"{ratio:.2f}", *rates)


def _described(outage: Outage) -> Sequence[str]:
    stop, writes_s = outage
    writes = "only reads" if writes_s is None else _seconds(writes_s, f"not within {WRITES_WITHIN_S:.0f} s")
    if stop is None:
        return "never", "no gap", writes
    return f"{stop.begin_s:.1f} s", _seconds(stop.end_s, "not during the cut"), writes


def _seconds(seconds: float, otherwise: str) -> str:
    return f"{seconds:.1f} s" if math.isfinite(seconds) else otherwise


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print the tables."""
    parser = argparse.ArgumentParser(prog="python -m bench.distance", description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="a minute: fewer setups, a short cut, and cold JVMs")
    parser.add_argument(
        "--only", choices=["writes", "site", "edge"], help="the first table, the next two, or the fourth"
    )
    given = parser.parse_args(arguments)
    lengths = QUICK if given.quick else FULL
    if given.only == "edge":
        if reason := why_no_namespaces():
            parser.error(f"cannot create network namespaces: {reason}")
        _print_edge_costs(lengths)
        return
    if zookeeper_command() is None:
        parser.error("Apache ZooKeeper is not installed: `apt install zookeeper`")
    if given.only != "site":
        _compare_writes(VOTERS, lengths)
    if given.only != "writes":
        _compare_sites([site for site in SITES if site.is_quick or not given.quick], lengths)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # the clients report each lost connection
    main()
