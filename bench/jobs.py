"""What a tick costs, how long 10,000 schedules of one second take, and how long no job runs after a process was killed.

`python -m bench.jobs [JOBS]` takes about two minutes. It starts a cell of three replicas on this machine.

- *a tick*: transactions and reads of one job that is due each second, in two processes.
- *at one moment*: JOBS schedules that are due in the same second, in one process with 20 clients.
- *after a kill*: the process that runs the jobs is killed; how long until the next run, with sessions of 2 s?
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median
from typing import Any

import synod
from bench.peers import SynodCell
from synod.client import Cell
from synod.client._internal import claims
from synod.formats.jobs import JobRecord
from synod.wire import GetChildren, GetData, Multi, Request, SetData

SESSION_MS = 2_000
TICKS_S = 20
CLIENTS = 20
AT_ONCE = 1_000
"""Claims under way at a time; a process of `synod.Jobs` has up to 200."""
KILLS = 5

WORKER = f"""
import os, sys, time, synod

@synod.every(1, name="tick")
async def tick():
    print(os.getpid(), time.time(), flush=True)

synod.Jobs("killed", tick, cell=synod.connect(sys.argv[1], session_timeout_ms={SESSION_MS})).run()
"""


async def cost_of_a_tick(hosts: str) -> str:
    """Count the requests of two processes that share one job."""
    asked: Counter[str] = Counter()
    ticks = 0
    begun = asyncio.Event()

    @synod.every(1, name="tick")
    async def tick() -> None:
        nonlocal ticks
        ticks += 1
        begun.set()

    submit = Cell.submit

    def counted(self: Cell, request: Request, *arguments: Any, **options: Any) -> asyncio.Future[Any]:  # noqa: ANN401 -- as the original
        kind = "transactions" if isinstance(request, Multi | SetData) else "reads"
        if isinstance(request, Multi | SetData | GetData | GetChildren):
            asked[kind] += 1
        return submit(self, request, *arguments, **options)

    async with synod.Jobs("cost", tick, cell=hosts), synod.Jobs("cost", tick, cell=hosts):
        await begun.wait()
        before = ticks
        Cell.submit = counted
        try:
            await asyncio.sleep(TICKS_S)
        finally:
            Cell.submit = submit
        done = ticks - before
    return f"a tick: {asked['transactions'] / done:.1f} transactions, {asked['reads'] / done:.1f} reads ({done} ticks)"


async def at_one_moment(hosts: str, jobs: int) -> str:
    """Claim the ticks of many jobs that are due at once, as their owners do, and end them."""
    async with contextlib.AsyncExitStack() as stack:
        cells = [
            await stack.enter_async_context(synod.connect(hosts, timeout=60, session_timeout_ms=40_000))
            for _ in range(CLIENTS)
        ]
        await cells[0].ensure_path("/jobs/many")
        record = JobRecord(due=0.0, schedule="0 0 * * *")
        for first in range(0, jobs, 1_000):
            names = range(first, min(first + 1_000, jobs))
            await asyncio.gather(*(cells[n % CLIENTS].create(f"/jobs/many/{n}", record.encode()) for n in names))
        begin = time.perf_counter()
        claimed: list[float] = []
        places = asyncio.Semaphore(AT_ONCE)

        async def run(number: int) -> None:
            tick = claims.Tick(60.0, by="bench")
            known = claims.Known(record, 0)
            async with places:
                run = await claims.claim(cells[number % CLIENTS], f"/jobs/many/{number}", tick, known=known, limit=60)
                assert run is not None
                async with run:
                    claimed.append(time.perf_counter() - begin)

        await asyncio.gather(*map(run, range(jobs)))
        end = time.perf_counter() - begin
    return f"{jobs} jobs at one moment: half begun after {median(claimed):.1f} s, all after {max(claimed):.1f} s, ended after {end:.1f} s"


def after_a_kill(hosts: str) -> str:
    """Kill the process that runs the job, and measure how long it takes until the other one does."""
    gaps: list[float] = []
    read, write = os.pipe()
    with os.fdopen(read) as lines:

        def next_run(after: float) -> tuple[int, float]:
            """Return the process and the time of the first run after this time."""
            while True:
                pid, begun = lines.readline().split()
                if float(begun) > after:
                    return int(pid), float(begun)

        for _ in range(KILLS):
            copies = [subprocess.Popen([sys.executable, "-c", WORKER, hosts], stdout=write) for _ in range(2)]
            next_run(time.time() + 3)  # both take part from now on; which one runs the job follows from their names
            runner, _ = next_run(time.time())
            os.kill(runner, signal.SIGKILL)
            killed = time.time()
            gaps.append(next_run(killed)[1] - killed)
            for copy in copies:
                copy.terminate()
                copy.wait()
    os.close(write)
    return (
        f"after a kill, with sessions of {SESSION_MS / 1_000:g} s: a job that is due each second runs again after "
        f"{median(gaps):.1f} s, at most {max(gaps):.1f} s"
    )


def main() -> None:
    """Print one line for each measurement."""
    jobs = int(sys.argv[1]) if len(sys.argv) > 1 else 10_000
    with (
        tempfile.TemporaryDirectory() as directory,
        SynodCell(Path(directory), settings={"session.timeout_ms_min": 1_000}) as cell,
    ):
        print(asyncio.run(cost_of_a_tick(cell.hosts)), flush=True)
        print(asyncio.run(at_one_moment(cell.hosts, jobs)), flush=True)
        print(after_a_kill(cell.hosts), flush=True)


if __name__ == "__main__":
    main()
