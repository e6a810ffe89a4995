"""The audit: processes that run jobs are killed and stopped at random, and a ledger shows what they have done.

`cd tests; python -m framework.jobs.audit SECONDS [SEED]` does that for as long as you like, and prints what is missing or double.
"""

import os
import random
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import synod
from _waiting import wait_for

HERE = Path(__file__).parent
PATIENCE_S = 90.0


class Row(NamedTuple):
    """A run in the ledger."""

    job: str
    due: float
    token: int
    start: int
    pid: int
    begun: float
    ended: float | None


def rows_of(ledger: Path) -> list[Row]:
    """Return all runs in the order of their tokens; none while there is no table."""
    database = sqlite3.connect(ledger, timeout=30)
    try:
        return [Row(*row) for row in database.execute("SELECT * FROM runs ORDER BY token")]
    except sqlite3.OperationalError:
        return []
    finally:
        database.close()


def mistakes_in(rows: list[Row]) -> list[str]:
    """Compare the ledger with what should be there; one sentence for each mistake."""
    jobs: dict[str, list[Row]] = defaultdict(list)
    for row in rows:
        jobs[row.job].append(row)
    found = [f"the job {job} never ran" for job in ("default", "all") if job not in jobs]
    for job, runs in jobs.items():
        for earlier, later in pairwise(runs):
            if later.due < earlier.due or (
                later.due == earlier.due and (job == "default" or later.start <= earlier.start)
            ):
                found.append(f"{job}: {later} after {earlier}")
            if earlier.ended is not None and earlier.ended > later.begun:
                found.append(f"{job}: {later} begins before {earlier} ends")
    runs = jobs["all"]
    done = {round(row.due, 3) for row in runs if row.ended is not None or row.start == 3}
    ticks = {round(runs[0].due + n, 3) for n in range(round(runs[-1].due - runs[0].due))} if runs else set()
    return found + [f"all: the tick {tick} is missing" for tick in sorted(ticks - done)]


def environment(hosts: str, ledger: Path) -> dict[str, str]:
    """Return the variables of the application's processes."""
    paths = os.pathsep.join((str(HERE.parent), *filter(None, [os.environ.get("PYTHONPATH")])))
    return {**os.environ, "SHOP_CELL": hosts, "SHOP_LEDGER": str(ledger), "PYTHONPATH": paths}


def wait_for_runs(ledger: Path, count: int) -> list[Row]:
    """Wait until the ledger has this number of finished runs."""

    def finished() -> list[Row]:
        done = [row for row in rows_of(ledger) if row.ended]
        return done if len(done) >= count else []

    return wait_for(finished, f"{count} runs", PATIENCE_S)


def audit(hosts: str, directory: Path, *, seconds: float, seed: int = 1) -> tuple[list[Row], list[str]]:
    """Run three processes, kill or stop one of them every few seconds, and return the ledger with its mistakes.

    The first victim is killed while it has the jobs, so that another process must take over.
    """
    ledger, rng = directory / "ledger.sqlite", random.Random(seed)
    command = [sys.executable, str(HERE / "shop.py")]

    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=environment(hosts, ledger))

    copies = [start() for _ in range(3)]
    try:
        owner = wait_for_runs(ledger, 4)[-1].pid
        victim = [copy.pid for copy in copies].index(owner)
        is_killed = True
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            if is_killed:
                copies[victim].kill()
                copies[victim].wait()
                copies[victim] = start()
            else:
                copies[victim].send_signal(signal.SIGSTOP)
                time.sleep(rng.choice((0.5, 3.0, 5.0)))
                copies[victim].send_signal(signal.SIGCONT)
            wait_for_runs(ledger, len([row for row in rows_of(ledger) if row.ended]) + 4)
            victim, is_killed = rng.randrange(len(copies)), rng.random() < 0.5
    finally:
        for copy in copies:
            copy.terminate()
        for copy in copies:
            copy.wait()
    rows = rows_of(ledger)
    return rows, mistakes_in(rows)


def main() -> int:
    """Run the audit against a cell in this process."""
    seconds, seed = float(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 1
    with synod.local() as cell, tempfile.TemporaryDirectory() as directory:
        rows, mistakes = audit(cell.hosts, Path(directory), seconds=seconds, seed=seed)
    late = max(row.begun - row.due for row in rows if row.start == 1)
    print(f"{len(rows)} runs, {sum(row.start > 1 for row in rows)} begun again, latest {late:.1f} s after its time")
    print(*mistakes, f"{len(mistakes)} mistakes", sep="\n")
    return bool(mistakes)


if __name__ == "__main__":
    sys.exit(main())
