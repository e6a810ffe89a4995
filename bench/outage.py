"""What callers see when a machine fails, and what the protection costs: `python -m bench.outage SCENARIO`, as root.

Three machines are network namespaces that run `synod run --join`, each with a replica and one instance of a service with state.

    power   One machine loses power: its cable is cut before its processes are killed, so no connection closes. The machine
            has the cell's leader in one row, and a follower in the other. Callers use the other two machines.
    busy    No machine fails, but other processes keep the cores busy. Every takeover is therefore needless.
    cost    The CPU time of all three machines for one healthy write, which enters at another machine than its owner.

In `power` and `busy`, about 50 writes start each second, and none is retried. A fifth of them are transfers between two keys, and
half of them have an `Idempotency-Key`. Each turn starts a new cell, and ends with an audit of the writes. The times are the median
of the turns, with the worst in parentheses, and the counts are totals. If the callers' own lag is above about 0.1 s in `power`,
this computer was too busy for exact times.

`--tables` runs the same writes on a table.

`--against CHECKOUT` also measures the source of another checkout. In `cost`, both cells then run at the same time and take short
turns, so that drift of the computer cancels. `--against .` shows the noise.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import Final, NamedTuple
from unittest import mock

from synod.processes import dying_with_parent
from synod.tools.torment import why_no_namespaces

from ._join_machines import Cluster, cluster_of, until
from ._outage_load import APP, KEYS, TABLES_APP, SteadyCallers, Write, audit, owners, write_until
from ._proc import tree_cpu_s

HERE: Final = Path(__file__).parents[1]
CELLS: Final = ("abc", "def")
"""The machines of this checkout, and those of the other checkout in `cost`."""

DEFAULTS: Final = {"power": (2, 6.0), "busy": (1, 40.0), "cost": (40, 0.5)}
"""The turns and their seconds. Six seconds outlast the session of a dead instance."""

TAKEOVER: Final = "so they take over its keys"
"""What the log says once for each takeover."""

CONNECTIONS: Final = 16
"""In `cost`. Each connection has its own key."""


class Turn(NamedTuple):
    """The writes that ended after the fault began, and what else happened."""

    writes: list[Write]
    takeovers: int
    lag_s: float


@contextlib.asynccontextmanager
async def machines_of(names: str, options: argparse.Namespace) -> AsyncIterator[Cluster]:
    with tempfile.TemporaryDirectory(dir=options.data) as directory:
        app = TABLES_APP % options.service if options.tables else APP % (options.service or "atomic=True")
        async with cluster_of(Path(directory), names, app) as cluster:
            yield cluster


async def start(cluster: Cluster, names: str, checkout: Path, *, has_owners: bool = True) -> dict[int, str]:
    """Run a checkout on three machines. Return the owner of each key, once the keys have stopped moving."""
    with mock.patch.dict(os.environ, PYTHONPATH=str(checkout / "src")):
        cluster.start(names, names)
    await cluster.ready(names)
    latest: dict[int, str] = {}

    async def have_settled() -> bool:
        nonlocal latest
        earlier, latest = latest, await owners(cluster[names[0]].address)
        return latest == earlier and len(latest) == len(KEYS) and (not has_owners or set(latest.values()) == set(names))

    await until(have_settled, f"the sharing of the keys among {names}", every_s=0.5)
    return latest


async def machine_with(role: str, cluster: Cluster, names: str) -> str:
    """Return a machine whose replica is the leader, or a follower."""
    status = json.loads(await cluster.synod("status", "--json", cell=names) or "{}")
    assert status.get("leader"), "the cell has no leader"
    found = [replica for replica in status["replicas"] if (replica["id"] == status["leader"]) == (role == "leader")]
    return str(random.choice(found)["address"].partition(":")[0])


@contextlib.contextmanager
def busy_cores(processes_per_core: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(processes_per_core * len(os.sched_getaffinity(0))):
            command = [sys.executable, "-c", "while True: pass"]
            process = stack.enter_context(subprocess.Popen(command, preexec_fn=dying_with_parent(signal.SIGKILL)))
            stack.callback(process.kill)
        yield


@contextlib.contextmanager
def without_power(cluster: Cluster, name: str) -> Iterator[None]:
    with cluster.cable_cut(name):
        cluster.crash(name)
        yield


async def turn(role: str | None, checkout: Path, options: argparse.Namespace) -> Turn:
    """Cut the power of the machine with this role. Without a role, keep the cores busy instead."""
    names = CELLS[0]
    async with machines_of(names, options) as cluster:

        def takeovers() -> int:
            return sum(cluster[name].log.read_text().count(TAKEOVER) for name in names)

        await start(cluster, names, checkout, has_owners=not options.tables)
        victim = None if role is None else await machine_with(role, cluster, names)
        callers = SteadyCallers([cluster[name].address for name in names if name != victim])
        with contextlib.ExitStack() as fault:
            async with callers.calling():
                await asyncio.sleep(1 + random.random())  # at any moment between two heartbeats
                began, earlier = time.monotonic(), takeovers()
                fault.enter_context(busy_cores(options.busy) if victim is None else without_power(cluster, victim))
                await asyncio.sleep(options.seconds)
            result = Turn(
                [write for write in callers.writes if write.ended > began], takeovers() - earlier, callers.lag_s
            )
        audit(callers.writes, await callers.stored())
    return result


def row_of(title: str, turns: Sequence[Turn]) -> str:
    cells = [title]
    for size in (1, 2):
        slowest = [
            max((write.ended - write.began for write in turn.writes if len(write.keys) == size), default=0.0)
            for turn in turns
        ]
        cells.append(f"{median(slowest):.2f} ({max(slowest):.2f})")
    for has_key in (True, False):
        statuses = [write.status for turn in turns for write in turn.writes if write.has_idempotency_key == has_key]
        failed = [status for status in statuses if status != 200]
        cells.append(f"{len(failed)} of {len(statuses)}" + (f" {sorted(set(failed))}" if failed else ""))
    cells += [str(sum(turn.takeovers for turn in turns)), f"{max(turn.lag_s for turn in turns):.2f}"]
    return f"| {' | '.join(cells)} |"


async def measure_faults(checkouts: Sequence[Path], options: argparse.Namespace) -> None:
    print(
        "| Fault | Slowest write, s | Slowest transfer, s | Failed with an `Idempotency-Key` | Failed without | Takeovers "
        "| Callers' lag, s |\n|---|---:|---:|---:|---:|---:|---:|"
    )
    for role in ("leader", "follower") if options.scenario == "power" else (None,):
        fault = f"{options.busy} busy processes per core" if role is None else f"A {role} loses power"
        for checkout in checkouts:
            turns = [await turn(role, checkout, options) for _ in range(options.turns)]
            print(row_of(fault if len(checkouts) == 1 else f"{fault}, {checkout}", turns), flush=True)
    print("\nEvery acknowledged write was applied exactly once.")


async def cost_us(cluster: Cluster, names: str, keys: Sequence[int], seconds: float) -> float:
    """Write through the first machine, and return the CPU microseconds of all machines for one write."""

    def cpu_s() -> float:
        return sum(tree_cpu_s(process.pid) for name in names if (process := cluster[name].process) is not None)

    before, deadline = cpu_s(), time.monotonic() + seconds
    counts = await asyncio.gather(*(write_until(deadline, cluster[names[0]].address, key) for key in keys))
    return 1e6 * (cpu_s() - before) / sum(counts)


async def measure_cost(checkouts: Sequence[Path], options: argparse.Namespace) -> None:
    cells = dict(zip(CELLS, checkouts, strict=False))
    costs: dict[str, list[float]] = {names: [] for names in cells}
    async with machines_of("".join(cells), options) as cluster:
        keys = {}
        for names, checkout in cells.items():
            owner_of = await start(cluster, names, checkout)
            # Equal shares for both owners, because the share decides how many writes one commit holds.
            keys[names] = [
                key for name in names[1:] for key in [key for key in KEYS if owner_of[key] == name][: CONNECTIONS // 2]
            ]
            await cost_us(cluster, names, keys[names], options.seconds)  # opens the links
        for _ in range(options.turns):
            for names in random.sample(list(cells), len(cells)):
                costs[names].append(await cost_us(cluster, names, keys[names], options.seconds))
    print("| Checkout | CPU time of a forwarded write, µs |\n|---|---:|")
    for names, checkout in cells.items():
        print(f"| {checkout} | {median(costs[names]):.0f} |")
    if len(cells) > 1:
        low, middle, high = quantiles([own / other for own, other in zip(*costs.values(), strict=True)])
        print(
            f"\nThis checkout takes {middle:.3f} times the CPU time of the other (quartiles {low:.3f} and {high:.3f})."
        )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.outage", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenario", choices=DEFAULTS)
    parser.add_argument(
        "--service",
        default="",
        help="more arguments of `Service` (default for keys: atomic=True; any others must include atomic)",
    )
    parser.add_argument("--tables", action="store_true", help="keep the state in a table, whose records have no owner")
    parser.add_argument("--against", type=lambda path: Path(path).resolve(), metavar="CHECKOUT", help="to compare with")
    parser.add_argument("--turns", type=int, help="of each row")
    parser.add_argument("--seconds", type=float, help="measured time of a turn")
    parser.add_argument("--busy", type=int, default=8, help="busy processes per core (default: %(default)s)")
    parser.add_argument("--data", type=lambda path: Path(path).absolute(), help="a directory on the machines' disk")
    options = parser.parse_args(arguments)
    turns, seconds = DEFAULTS[options.scenario]
    options.turns, options.seconds = options.turns or turns, options.seconds or seconds
    if options.against and not (options.against / "src" / "synod").is_dir():
        parser.error(f"{options.against} is not a checkout of synod")
    if options.against and options.scenario == "cost" and options.turns < 2:
        parser.error("a comparison needs at least 2 turns")
    if options.tables and options.scenario == "cost":
        parser.error("tables forward no write; use `python -m bench.tables`")
    if reason := why_no_namespaces():
        parser.error(f"cannot create network namespaces: {reason}")
    checkouts = [HERE, options.against] if options.against else [HERE]
    asyncio.run((measure_cost if options.scenario == "cost" else measure_faults)(checkouts, options))


if __name__ == "__main__":
    main()
