"""How long the keys of a killed instance have no owner: `python -m bench.takeover`.

One instance of a `synod.Service` gets SIGKILL, without `synod run` to see it. Another one calls a function for each of some
keys all the time, and notes the longest time between two results for each key of the killed one. The cell has three
replicas.
"""

import argparse
import asyncio
import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median

import synod

from .peers import SynodCell

KEYS = 24
PAUSE_S = 0.05
"""Time between two calls for one key."""


def service_of(
    hosts: str, name: str, *, fenced: bool, state: bool
) -> tuple[synod.Service, synod.service.KeyedFunction]:
    """Return an instance of the service, and its function."""
    service = synod.Service(name, cell=hosts, fenced=fenced, state=state, atomic=False)

    @service.writes(key="/items/{item}")
    async def where(item: int) -> int:  # noqa: ARG001 - it is the key
        if state:
            synod.state()["calls"] = synod.state().get("calls", 0) + 1
        return os.getpid()

    return service, where


async def serve(hosts: str, name: str, *, fenced: bool, state: bool) -> None:
    """Be one instance, until the process is killed."""
    async with service_of(hosts, name, fenced=fenced, state=state)[0]:
        print("ready", flush=True)
        await asyncio.Event().wait()


async def gaps_of(hosts: str, name: str, instances: int, *, fenced: bool, state: bool = False) -> list[float]:
    """Kill one of so many instances; return the longest gap of each of its keys, in seconds."""
    loop = asyncio.get_running_loop()
    flags = ["--fenced"] * fenced + ["--state"] * state
    others = [
        await asyncio.create_subprocess_exec(
            sys.executable, "-m", "bench.takeover", "--serve", hosts, name, *flags, stdout=-1
        )
        for _ in range(instances - 1)
    ]
    service, where = service_of(hosts, name, fenced=fenced, state=state)
    owners: dict[int, int] = {}
    gaps = dict.fromkeys(range(KEYS), 0.0)
    news = asyncio.Event()

    async def call(item: int) -> None:
        last = loop.time()
        while True:
            try:
                owner = await where(item)
            except synod.SynodError:
                continue
            now = loop.time()
            if victim is not None:
                gaps[item] = max(gaps[item], now - last)
            last, owners[item] = now, owner
            news.set()
            await asyncio.sleep(PAUSE_S)

    async def until(condition: Callable[[], bool]) -> None:
        while not condition():
            news.clear()
            await news.wait()

    victim: int | None = None
    try:
        for other in others:
            assert other.stdout is not None
            await other.stdout.readline()
        async with service:
            calls = [asyncio.create_task(call(item)) for item in range(KEYS)]
            pids = {os.getpid(), *(other.pid for other in others)}
            await until(lambda: set(owners.values()) == pids)
            await asyncio.sleep(2.0)
            victim = others[0].pid
            lost = [item for item, owner in owners.items() if owner == victim]
            others[0].kill()
            await until(lambda: victim not in owners.values())
            for running in calls:
                running.cancel()
            await asyncio.wait(calls)
        return [gaps[item] for item in lost]
    finally:
        for other in others:
            if other.returncode is None:
                other.kill()
            await other.wait()


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--serve", nargs=2, metavar=("HOSTS", "NAME"), help=argparse.SUPPRESS)
    parser.add_argument("--fenced", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--state", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--kills", type=int, default=5, help="of each kind")
    given = parser.parse_args()
    if given.serve:
        asyncio.run(serve(*given.serve, fenced=given.fenced, state=given.state))
        return
    print("instances  fenced  gap of a key: median, longest")
    with tempfile.TemporaryDirectory() as directory, SynodCell(Path(directory) / "cell") as cell:
        for instances in (2, 3, 5):
            for fenced in (False, True):
                gaps = [
                    gap
                    for kill in range(given.kills)
                    for gap in asyncio.run(gaps_of(cell.hosts, f"s{instances}{fenced}{kill}", instances, fenced=fenced))
                ]
                print(f"{instances:9}  {fenced!s:6}  {median(gaps):.2f} s, {max(gaps):.2f} s", flush=True)


if __name__ == "__main__":
    main()
