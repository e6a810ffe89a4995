"""What it costs to run the writes to one key one at a time: `python -m bench.keys`.

One small application, served by uvicorn, answers the smallest write: without exclusion, as a `synod.Service`, and under a
lock for each write, of `KeyedRequests`, redis-py and kazoo. With several instances, a request reaches any of them, as
behind a plain balancer; *Service, table* are the same instances with a caller that sends each write to the owner of its
key, as `synod.Transport` does. These ways are loaded in turns, so that drift of the machine
affects all. Compare the CPU time of a request rather than the rate, which depends on what else the machine does. The
*exclusion* is the instances' CPU time above that of the bare application in the same turn.

Cells and ensembles have three servers, which sync each write. Redis is one server, which does not sync, and so can
forget locks. It needs `pip install redis` and a `redis-server` on the PATH, of Debian or conda-forge; ZooKeeper is
Debian's. A way of which a part is missing is left out.

`--gaps` measures instead for how long a key cannot be written when an instance or a replica ends: see `_gaps`.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import json
import os
import random
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from array import array
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import accumulate
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import synod
from synod.framework.shards import Directory, Instance

from ._gaps import gaps_table, measure_gaps
from ._keyed_app import FASTAPI, SERVICE
from ._load import connect, drive
from ._proc import servers_cpu_s
from ._report import machine
from .peers import Peer, SynodCell, ZooKeeper, free_ports, zookeeper_command

BARE: Final = "bare"
TABLE: Final = "Service, table"
CONNECTIONS: Final = 32
TABLE_S: Final = 30.0
"""Longest wait until each key has an owner."""
SAMPLE: Final = 50_000
"""Number of prepared requests, which are sent again and again in the same order."""

ANSWER: Final = re.compile(rb"HTTP/1.1 (\d+).*?\r\ncontent-length: *(\d+).*?\r\n\r\n", re.IGNORECASE | re.DOTALL)


class Row(NamedTuple):
    """A load.

    Attributes:
        instances: of the service.
        keys: how many there are.
        zipf: whether the n-th key gets 1/n as many requests as the first; otherwise all get the same.
    """

    instances: int
    keys: int
    zipf: bool

    def __str__(self) -> str:
        return f"{self.instances} x, {self.keys:,} keys, {'Zipf 1.0' if self.zipf else 'uniform'}"


ROWS: Final = tuple(
    Row(instances, keys, zipf) for instances in (1, 3) for keys in (500, 100_000) for zipf in (False, True)
)


class Effort(NamedTuple):
    """The number of turns of each row, and the lengths in seconds of a turn's parts."""

    turns: int
    warm_s: float
    measure_s: float


class Figures(NamedTuple):
    """One measurement: requests a second, microseconds of CPU for each, and milliseconds until the answer."""

    rate: float
    instances_us: float
    servers_us: float
    p50_ms: float
    p99_ms: float
    refused: int


class Redis(Peer):
    """One Redis server with its own defaults."""

    name = "Redis"
    options: Sequence[str] = ()

    def begin(self) -> None:
        self.ports = free_ports(1)
        place = ["--bind", "127.0.0.1", "--port", str(self.ports[0]), "--dir", str(self.directory)]
        self.processes.add(["redis-server", *place, *self.options])
        self.processes.start(0)

    def serving(self) -> bool:
        return all(map(_listens, self.ports))

    def version(self) -> str:
        done = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True)
        return done.stdout.partition("v=")[2].partition(" ")[0]


class Instances(Peer):
    """The instances of the service.

    Args:
        directory: an empty one, its own.
        replicas: how many.
        way: one of `_keyed_app.WAYS`.
        servers: the system that excludes, already running; None if there is none.
    """

    def __init__(self, directory: Path, replicas: int, way: str, servers: Peer | None) -> None:
        super().__init__(directory, replicas)
        self.name = way
        self.servers = servers

    def begin(self) -> None:
        self.ports = free_ports(self.replicas)
        hosts = "" if self.servers is None else self.servers.hosts
        for number, port in enumerate(self.ports):
            command = [sys.executable, "-m", "bench._keyed_app", self.name, hosts, str(port)]
            self.processes.add(command, {"SYNOD_CELL": hosts})
            self.processes.start(number)

    def serving(self) -> bool:
        """Whether each instance has answered a write, for which it needs its servers."""
        try:
            for port in self.ports:
                urllib.request.urlopen(f"http://127.0.0.1:{port}/items/warm", b"{}", timeout=20).close()
        except OSError:
            return False
        return True

    def loads(self, requests: Sequence[bytes]) -> list[tuple[int, Sequence[bytes]]]:
        """Return what to send to which port: here everything to each."""
        return [(port, requests) for port in self.ports]


class Owners(Instances):
    """The instances of a `Service`, for a caller that knows the table of the keys' owners.

    Args:
        service: the running instances.
    """

    def __init__(self, service: Instances) -> None:
        super().__init__(service.directory, service.replicas, service.name, service.servers)
        self.processes = service.processes

    def loads(self, requests: Sequence[bytes]) -> list[tuple[int, Sequence[bytes]]]:
        """Return the writes to the keys of each instance, with its internal port."""
        assert self.servers is not None
        found: dict[Instance, list[bytes]] = defaultdict(list)
        directory = asyncio.run(_directory(self.servers.hosts, self.replicas))
        for request in requests:
            owner = directory.owner_of(request.split(b" ", 2)[1].decode())
            assert owner is not None
            found[owner].append(request.replace(b"\r\n", b"\r\nsynod-secret: %b\r\n" % owner.secret.encode(), 1))
        return [(int(owner.address.rpartition(":")[2]), own) for owner, own in found.items()]


async def _directory(hosts: str, instances: int) -> Directory:
    """Return the table of the service when each key has an owner, and each instance has its keys."""
    async with synod.Cell(hosts) as cell:
        directory = Directory(cell, SERVICE)
        await directory.start()
        async with asyncio.timeout(TABLE_S):
            while (
                None in directory.table.owners
                or len(directory.instances.keys() & directory.table.instances) < instances
            ):
                await directory.changed()
        await directory.stop()
    return directory


def _listens(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=2).close()
    except OSError:
        return False
    return True


SERVERS: Final[Mapping[str, type[Peer]]] = {
    "Service": SynodCell,
    "KeyedRequests": SynodCell,
    "redis-py": Redis,
    "kazoo": ZooKeeper,
}
"""What excludes in each way."""


def ways() -> list[str]:
    """Return the ways that can be measured here; print a note for each other one."""
    missing = {
        "redis-py": None
        if shutil.which("redis-server") and importlib.util.find_spec("redis")
        else "it needs `redis-server` and `pip install redis`",
        "kazoo": None
        if zookeeper_command() and importlib.util.find_spec("kazoo")
        else "it needs ZooKeeper and `pip install kazoo`",
    }
    for way, why in missing.items():
        if why:
            print(f"{way} is left out: {why}", file=sys.stderr)
    return [way for way in (BARE, *SERVERS) if not missing.get(way)]


class Writer:
    """A connection that sends prepared writes, one after the other.

    Args:
        port: of an instance.
        requests: they are sent in this order, again and again.
        first: the place of the first one.
    """

    def __init__(self, port: int, requests: Sequence[bytes], first: int) -> None:
        self.sock = connect(port)
        self.refused = 0
        self._requests = requests
        self._at = first
        self._sent_at = 0.0  # 0 when no request is in flight
        self._received = b""

    def next(self) -> bytes:
        """Return the next request."""
        self._at = (self._at + 1) % len(self._requests)
        self._sent_at = time.perf_counter()
        return self._requests[self._at]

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
    return [b"POST /items/%d HTTP/1.1\r\nhost: bench\r\ncontent-length: 2\r\n\r\n{}" % key for key in keys]


def measure(service: Instances, requests: Sequence[bytes], effort: Effort) -> Figures:
    """Load the instances, each with its part of the connections."""
    writers: list[Writer] = []
    servers_s: list[float] = []

    def cost() -> float:  # it is asked at the beginning and at the end of the measured time
        servers_s.append(0.0 if service.servers is None else servers_cpu_s(service.servers))
        return servers_cpu_s(service)

    try:
        loads = service.loads(requests)
        for number in range(CONNECTIONS):
            port, own = loads[number % len(loads)]
            writers.append(Writer(port, own, number * len(own) // CONNECTIONS))
        run = drive(writers, 1, effort.warm_s, effort.measure_s, cost=cost)
    finally:
        for writer in writers:
            writer.close()
    found = run.measured()
    return Figures(
        rate=found.rate,
        instances_us=found.cost_us,
        servers_us=1e6 * (servers_s[-1] - servers_s[0]) / len(run.latencies),
        p50_ms=found.p50_us / 1_000,
        p99_ms=found.p99_us / 1_000,
        refused=sum(writer.refused for writer in writers),
    )


def bench(names: Sequence[str], rows: Sequence[Row], effort: Effort) -> list[dict[str, Any]]:
    """Measure the ways in turns: each row, with the medians of its turns for each way."""
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory(prefix="synod-bench-") as name, ExitStack() as systems:
        directory = Path(name)
        servers = {
            way: systems.enter_context(SERVERS[way](directory / way, 1 if way == "redis-py" else 3))
            for way in names
            if way in SERVERS
        }
        for instances in sorted({row.instances for row in rows}):
            with ExitStack() as services:
                running = {
                    way: services.enter_context(
                        Instances(directory / f"{way}-{instances}", instances, way, servers.get(way))
                    )
                    for way in names
                }
                if "Service" in running:
                    running[TABLE] = Owners(running["Service"])
                results += [
                    {"title": str(row), "ways": compare(running, requests_of(row), effort, str(row))}
                    for row in rows
                    if row.instances == instances
                ]
    return results


def compare(
    running: Mapping[str, Instances], requests: Sequence[bytes], effort: Effort, title: str
) -> dict[str, dict[str, float]]:
    """Return the medians of each way's figures, and of its exclusion's CPU time."""
    found: dict[str, list[dict[str, float]]] = defaultdict(list)
    for turn in range(effort.turns):
        for way, service in running.items():
            print(f"{title}: {way}, {turn + 1} of {effort.turns}", file=sys.stderr)
            try:
                figures = measure(service, requests, effort)._asdict()
            except RuntimeError as failure:  # the other figures are still worth having
                print(f"{title}: {way}: {failure}", file=sys.stderr)
                continue
            bare = found[BARE][-1] if found[BARE] else figures
            if way == BARE:
                bare = figures
            figures["exclusion_us"] = figures["instances_us"] - bare["instances_us"]
            figures["of_bare"] = figures["rate"] / bare["rate"]
            found[way].append(figures)
    return {
        way: {name: median(one[name] for one in turns) for name in turns[0]} for way, turns in found.items() if turns
    }


def markdown(results: Sequence[Mapping[str, Any]]) -> str:
    """Format the results as a table."""
    head = ("load", "way", "1/s", "of bare", "CPU us: exclusion", "instances", "servers", "p50 ms", "p99 ms", "refused")
    lines = [" | ".join(head), " | ".join(["---", "---"] + ["---:"] * (len(head) - 2))]
    for result in results:
        for way, one in result["ways"].items():
            lines.append(
                f"{result['title']} | {way} | {one['rate']:,.0f} | {one['of_bare']:.2f} | {one['exclusion_us']:,.0f} | "
                f"{one['instances_us']:,.0f} | {one['servers_us']:,.0f} | {one['p50_ms']:.1f} | {one['p99_ms']:.1f} | "
                f"{one['refused']:,.0f}"
            )
    return "\n".join(f"| {line} |" for line in lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the options, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.keys", description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="one short turn of each row, about two minutes")
    parser.add_argument("--smoke", action="store_true", help="only check that everything can be measured")
    parser.add_argument(
        "--ways", default="", help="beside the bare application, only ways that contain one of several texts: A,B"
    )
    parser.add_argument("--rows", default="", help="only rows whose title contains this text")
    parser.add_argument("--fastapi", action="store_true", help="a route of FastAPI in place of a plain ASGI function")
    parser.add_argument("--turns", type=int, default=5, help="of each row")
    parser.add_argument("--seconds", type=float, default=4.0, help="measured time of each way in a turn")
    parser.add_argument("--gaps", type=int, metavar="TURNS", help="measure how long a key cannot be written")
    parser.add_argument("--json", type=Path, help="write the results to this file as well")
    options = parser.parse_args(arguments)
    if options.gaps:
        print(gaps_table(measure_gaps(options.gaps)))
        return
    if options.fastapi:
        os.environ[FASTAPI] = "1"
    effort = Effort(options.turns, options.seconds / 4, options.seconds)
    effort = Effort(1, 0.1, 0.3) if options.smoke else Effort(1, 0.5, 1.5) if options.quick else effort
    rows = [row for row in ROWS if options.rows in str(row)][:: 4 if options.smoke else 1]
    names = [way for way in ways() if way == BARE or any(part in way for part in options.ways.split(","))]
    results = bench(names, rows, effort)
    if options.json:
        options.json.write_text(json.dumps({"machine": machine(), "rows": results}, indent=1) + "\n")
    print(markdown(results))


if __name__ == "__main__":
    main()
