"""What it costs to run the writes to one key one at a time: `python -m bench.keys`.

One route of FastAPI (`_keyed_app`) is served without exclusion, as a `synod.Service`, and under a lock for each write. With
several instances, a request reaches any of them, as behind a plain load balancer. The ways take many short turns, in a new
order in each round, and each turn is divided by the bare application's turn of the same round, so that drift of the machine
cancels. *bare again* is a second set of bare instances: its distance from 1 shows the noise.

    --quick                     one row, in about 20 s
    --quick --against ../old    beside the `Service` of another checkout
    --growth                    3, 10 and 30 instances, under load and idle
    --gaps 2                    for how long a key cannot be written when an instance or a replica ends: see `_gaps`

Cells and ensembles have three servers, which sync each write. Redis is one server, which does not sync, and so can
forget locks. A way of which a part is not installed is skipped with a note.

Before each turn, the load runs for a third of the turn's length. The tables show the median of the rounds, with the
quartiles in parentheses. The Redis lock is that of redis-py with hiredis, and needs `redis-server` and `pip install
--group bench`.
"""

import argparse
import asyncio
import json
import os
import random
import re
import sys
import tempfile
import time
from array import array
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import accumulate, count, groupby
from pathlib import Path
from typing import Any, Final, NamedTuple

from ._gaps import gaps_table, measure_gaps
from ._keyed_app import PLAIN
from ._keyed_report import markdown
from ._keyed_systems import (
    BARE,
    BODY,
    CONTROL,
    KAZOO,
    KEYED_REQUESTS,
    OVER_TLS,
    REDIS,
    SERVICE,
    TABLE,
    UNTUNED,
    Instances,
    Redis,
    Way,
    of_checkout,
)
from ._load import connect, drive
from ._proc import resident_mib, servers_cpu_s
from ._report import machine, software
from .peers import Peer

SAMPLE: Final = 50_000
"""Number of prepared requests, which are sent again and again in the same order."""
WARM_TURNS: Final = 3
"""Rounds that are not counted, in which the instances connect to each other and fill their caches."""
STARTS_WITHIN_S: Final = 180.0
"""Sixty processes that import FastAPI share the cores."""

ANSWER: Final = re.compile(rb"HTTP/1.1 (\d+).*?\r\ncontent-length: *(\d+).*?\r\n\r\n", re.IGNORECASE | re.DOTALL)

_NUMBERS: Final = count()

USUAL: Final = (BARE, CONTROL, SERVICE, REDIS)


class Row(NamedTuple):
    """A load.

    Attributes:
        instances: of each way.
        ways: that are compared under this load.
        keys: how many there are.
        zipf: whether the n-th key gets 1/n as many requests as the first; otherwise all get the same.
        connections: to all instances together, each with one request in flight.
        idempotent: whether each request has an `Idempotency-Key` of its own.
    """

    instances: int
    ways: Sequence[Way] = USUAL
    keys: int = 500
    zipf: bool = False
    connections: int = 33
    idempotent: bool = False

    def __str__(self) -> str:
        usual = Row(self.instances)
        parts = {
            f"{self.instances} instance{'s' * (self.instances > 1)}": True,
            f"{self.keys:,} keys": self.keys != usual.keys,
            "Zipf": self.zipf,
            f"{self.connections} connections": self.connections != usual.connections,
            "Idempotency-Key": self.idempotent,
        }
        return ", ".join(text for text, applies in parts.items() if applies)


ROWS: Final = (
    Row(3, (*USUAL, UNTUNED, OVER_TLS, TABLE, KEYED_REQUESTS, KAZOO)),
    Row(3, zipf=True),
    Row(3, keys=100_000),
    Row(3, idempotent=True),
    Row(3, connections=3),
    Row(1),
    Row(1, zipf=True),
    Row(1, idempotent=True),
)
GROWTH: Final = tuple(Row(instances, (BARE, SERVICE), connections=60) for instances in (3, 10, 30))
"""The same load for each size, which divides evenly among the instances. With more instances, each handles fewer requests at a
time, which makes the bare application more expensive too."""


class Effort(NamedTuple):
    """The number of turns of each way, the measured seconds of a turn, and the seconds for which idle instances are watched."""

    turns: int
    turn_s: float
    idle_s: float = 0.0


class Writer:
    """A connection that sends prepared writes, one after the other.

    Args:
        port: of an instance.
        requests: they are sent in this order, again and again. `%d` in them becomes a number that is never used twice.
        first: the place of the first one.
    """

    def __init__(self, port: int, requests: Sequence[bytes], first: int) -> None:
        self.sock = connect(port)
        self.refused = 0
        self._requests = requests
        self._is_numbered = b"%d" in requests[0]
        self._at = first
        self._sent_at = 0.0  # 0 when no request is in flight
        self._received = b""

    def next(self) -> bytes:
        """Return the next request."""
        self._at = (self._at + 1) % len(self._requests)
        self._sent_at = time.perf_counter()
        request = self._requests[self._at]
        return request % next(_NUMBERS) if self._is_numbered else request

    def take(self, data: bytes, now: float, latencies: array[float]) -> int:
        """Take received data; return 1 when the answer is complete. A status other than 200 counts as refused."""
        self._received += data
        answer = ANSWER.match(self._received)
        if answer is None or len(self._received) < answer.end() + int(answer[2]):
            return 0
        if answer[1] == b"200":
            latencies.append(now - self._sent_at)
        else:
            self.refused += 1
        self._received = b""
        self._sent_at = 0.0
        return 1

    def waiting(self) -> bool:
        """Whether a request is in flight."""
        return bool(self._sent_at)

    def nudge(self) -> None:
        """Do nothing: an instance answers without that."""

    def close(self) -> None:
        """Close the connection."""
        self.sock.close()


def requests_of(row: Row) -> list[bytes]:
    """Return the writes of a row, the same in each run."""
    weights = accumulate(1 / place if row.zipf else 1 for place in range(1, row.keys + 1))
    keys = random.Random(row.keys).choices(range(row.keys), cum_weights=list(weights), k=SAMPLE)
    headers = b"host: bench\r\ncontent-type: application/json\r\ncontent-length: %d\r\n" % len(BODY)
    if row.idempotent:
        headers += b"idempotency-key: request-%d\r\n"
    return [b"POST /items/%d HTTP/1.1\r\n%b\r\n%b" % (key, headers, BODY) for key in keys]


def measure(instances: Instances, writers: Sequence[Writer], turn_s: float) -> dict[str, float]:
    """Take one turn. Return writes per second, microseconds of CPU time for each, and milliseconds until the response."""
    servers_s: list[float] = []

    def cost() -> float:  # it is asked at the beginning and at the end of the measured time
        servers_s.append(0.0 if instances.servers is None else servers_cpu_s(instances.servers))
        return servers_cpu_s(instances)

    turn_s *= instances.way.turn_factor
    run = drive(writers, 1, turn_s / 3, turn_s, cost=cost)
    found = run.measured()
    return {
        "rate": found.rate,
        "instances_us": found.cost_us,
        "servers_us": 1e6 * (servers_s[-1] - servers_s[0]) / len(run.latencies),
        "p50_ms": found.p50_us / 1_000,
        "p99_ms": found.p99_us / 1_000,
        "other_cores": found.others,
    }


def measure_idle(instances: Instances, seconds: float) -> dict[str, float]:
    """Return the cores that all instances and their servers use without requests, and the memory of an instance.

    The memory is that of the largest instance, without the supervisor of `synod run`.
    """
    systems = {"instances_cores": instances} | ({"servers_cores": instances.servers} if instances.servers else {})
    before = {name: servers_cpu_s(system) for name, system in systems.items()}
    time.sleep(seconds)
    cores = {name: (servers_cpu_s(system) - before[name]) / seconds for name, system in systems.items()}
    return cores | {"memory_mib": resident_mib(instances)}


def compare(row: Row, running: Sequence[Instances], effort: Effort) -> dict[str, Any]:
    """Measure the ways of a row in turns, and return the figures of each turn."""
    print(f"measuring: {row}", file=sys.stderr)
    requests = requests_of(row)
    turns: dict[Instances, list[dict[str, float]]] = {instances: [] for instances in running}
    writers: dict[Instances, list[Writer]] = {instances: [] for instances in running}
    with ExitStack() as connections:
        for instances in running:
            loads = instances.loads(requests)
            for number in range(row.connections):
                port, own = loads[number % len(loads)]
                writer = Writer(port, own, number * len(own) // row.connections)
                writers[instances].append(connections.enter_context(closing(writer)))
        for turn in range(WARM_TURNS + effort.turns):
            for instances in random.Random(turn).sample(running, len(running)):
                turns[instances].append(measure(instances, writers[instances], effort.turn_s))
    ways = {
        instances.name: {
            "turns": turns[instances][WARM_TURNS:],
            "refused": sum(writer.refused for writer in writers[instances]),
            "idle": measure_idle(instances, effort.idle_s) if effort.idle_s else None,
        }
        for instances in running
    }
    return {"title": str(row), "instances": row.instances, "connections": row.connections, "ways": ways}


@contextmanager
def started(
    ways: Sequence[Way], size: int, servers: dict[type[Peer], Peer], directory: Path
) -> Iterator[dict[str, Instances]]:
    """Run the instances of several ways, which start at the same time; provide them by title."""
    running = {
        way.title: Instances(directory / f"way{number}of{size}", size, way, servers.get(way.servers))
        for number, way in enumerate(ways)
    }

    async def settle() -> None:
        await asyncio.gather(*(instances.settle() for instances in running.values()))

    with ExitStack() as stack:
        for instances in running.values():
            stack.callback(instances.processes.stop)
            instances.begin()
        for instances in running.values():
            instances.wait_serving(STARTS_WITHIN_S)
        asyncio.run(settle())
        yield running


def bench(rows: Sequence[Row], effort: Effort) -> dict[str, Any]:
    """Measure all rows, and return the report."""
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory(prefix="synod-bench-") as name, ExitStack() as systems:
        servers = {
            kind: systems.enter_context(kind(Path(name, kind.name), 1 if kind is Redis else 3))
            for kind in dict.fromkeys(way.servers for row in rows for way in row.ways if way.servers)
        }
        versions = {server.name: server.version() for server in servers.values()}
        for size, group in groupby(rows, key=lambda row: row.instances):
            of_size = list(group)
            ways = {way.title: way for row in of_size for way in row.ways}
            with started(list(ways.values()), size, servers, Path(name)) as running:
                results += [compare(row, [running[way.title] for way in row.ways], effort) for row in of_size]
    versions |= software("fastapi", "uvicorn")
    return {"machine": machine(), "versions": versions, "effort": effort._asdict(), "loads": results}


def chosen(options: argparse.Namespace) -> list[Row]:
    """Return the rows that the options select, each with its ways."""
    rows = [row for row in (GROWTH if options.growth else ROWS) if re.search(options.rows, str(row))]
    if options.quick or options.smoke:
        rows = rows[:1]
    found = []
    for row in rows:
        ways = row.ways
        if options.ways:
            ways = [way for way in ROWS[0].ways if way is BARE or re.search(options.ways, way.title)]
        elif options.quick:
            ways = [way for way in ways if way in USUAL]
        others = [of_checkout(way, path) for path in options.against for way in ways if way.app == SERVICE.app]
        found.append(row._replace(ways=[way for way in (*ways, *others) if not way.missing()]))
    return found


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.keys", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="only the first row that matches, with shorter turns")
    parser.add_argument("--smoke", action="store_true", help="only check that the first row can be measured")
    parser.add_argument("--growth", action="store_true", help="3, 10 and 30 instances in place of the usual rows")
    parser.add_argument("--rows", default="", help="only rows whose title matches this regular expression")
    parser.add_argument("--ways", default="", help="besides the bare application, the ways whose title matches")
    parser.add_argument("--against", type=Path, action="append", default=[], metavar="CHECKOUT", help="to compare with")
    parser.add_argument("--plain", action="store_true", help="a plain ASGI function in place of FastAPI")
    parser.add_argument("--turns", type=int, default=31, help="of each way; the default is %(default)s")
    parser.add_argument("--seconds", type=float, help="measured time of a turn")
    parser.add_argument("--gaps", type=int, metavar="TURNS", help="measure how long a key cannot be written")
    parser.add_argument("--json", type=Path, help="write the results to this file as well")
    options = parser.parse_args(arguments)
    if options.plain:
        os.environ[PLAIN] = "1"
    if options.gaps:
        print(gaps_table(measure_gaps(options.gaps)))
        return
    rows = chosen(options)
    if not rows:
        parser.error(f"no row matches {options.rows!r}")
    for way in ROWS[0].ways:
        if need := way.missing():
            print(f"{way.title} is skipped: it needs {need}", file=sys.stderr)
    turn_s = options.seconds or (0.21 if options.growth else 0.075 if options.quick else 0.09)
    report = bench(rows, Effort(2 if options.smoke else options.turns, turn_s, 3.0 * options.growth))
    if options.json:
        options.json.write_text(json.dumps(report, indent=1) + "\n")
    print(markdown(report))


if __name__ == "__main__":
    main()
