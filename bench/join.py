"""How quickly machines with `synod run --join` start, heal and deploy: `python -m bench.join`, as root.

Three machines are network namespaces, each with a replica and one instance of a service with state. Each turn starts a new
cell, and ends with an audit of the writes.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from synod.tools.torment import why_no_namespaces

from ._join_load import Callers
from ._join_machines import Cluster, cluster_of

MACHINES = "abc"
CALLERS = 8
PAUSE_S = 0.05
"""Time between two writes of a caller."""

FILLERS = 16
"""Callers that create the keys."""


async def turn(cluster: Cluster, keys: int) -> dict[str, float]:
    """Measure each figure once."""
    figures, balancer = {}, cluster.balancer
    began = time.monotonic()
    cluster.start(MACHINES, MACHINES)
    await balancer.send("POST", "first")
    figures["Seconds from starting all three machines to the first write"] = time.monotonic() - began
    await cluster.ready(MACHINES)

    async def fill(first: int) -> None:
        for number in range(first, keys, FILLERS):
            await balancer.send("POST", f"filled-{number}")

    await asyncio.gather(*map(fill, range(FILLERS)))
    callers = Callers(balancer, [f"key-{number}" for number in range(CALLERS)], PAUSE_S)
    async with callers.calling():
        for keep_disks, how in ((True, "with"), (False, "without")):
            await callers.progress()
            balancer.failures.clear()
            callers.longest_wait_s = 0.0
            await cluster.deploy(MACHINES, MACHINES, keep_disks=keep_disks)
            await callers.progress()
            figures[f"Failed requests in a rolling deploy {how} disks"] = balancer.failures.total()
            figures[f"Seconds that the slowest write takes in a rolling deploy {how} disks"] = callers.longest_wait_s
            if balancer.failures:
                print(f"failures {how} disks: {dict(balancer.failures)}", file=sys.stderr)

        cluster.crash("b")
        cluster["b"].wipe()
        await callers.progress()
        began = time.monotonic()
        cluster.start("b", MACHINES)
        await cluster.ready("b")
        figures["Seconds until an emptied machine votes and serves"] = time.monotonic() - began
    await callers.audit()
    return figures


async def measure(turns: int, keys: int, data: Path | None) -> dict[str, list[float]]:
    """Return the values of each figure."""
    rows = defaultdict(list)
    for _ in range(turns):
        with tempfile.TemporaryDirectory(dir=data) as directory:
            async with cluster_of(Path(directory), MACHINES) as cluster:
                for title, value in (await turn(cluster, keys)).items():
                    rows[title].append(value)
    return rows


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.join", description=__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--keys", type=int, default=10_000, help="how many keys have state")
    parser.add_argument(
        "--data", type=lambda path: Path(path).absolute(), help="a directory on the disk that the machines use"
    )
    options = parser.parse_args(arguments)
    if reason := why_no_namespaces():
        parser.error(f"cannot create network namespaces: {reason}")
    rows = asyncio.run(measure(options.turns, options.keys, options.data))
    print("| Measured | Median | Worst |\n|---|---:|---:|")
    for title, values in rows.items():
        print(f"| {title} | {round(median(values), 2):g} | {round(max(values), 2):g} |")
    print("\nEvery acknowledged write was applied exactly once.")


if __name__ == "__main__":
    main()
