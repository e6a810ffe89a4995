"""An application with jobs, whose processes the tests kill: `uvicorn jobs.shop:app`, or `python tests/framework/jobs/shop.py`.

`SHOP_CELL` is the cell's address and `SHOP_LEDGER` the SQLite database in which each run notes its tick. The database
refuses the token of an earlier run that goes on by mistake.
"""

import asyncio
import os
import sqlite3
import time
from pathlib import Path

from starlette.applications import Starlette

import synod
from synod.jobs import JobRun

TABLE = """
CREATE TABLE IF NOT EXISTS runs
    (job TEXT, due REAL, token INTEGER PRIMARY KEY, start INTEGER, pid INTEGER, begun REAL, ended REAL)
"""
SESSION_MS = 2_000
WORK_S = 0.1


async def work(run: JobRun) -> None:
    """Note that the run begins, do something, and note that it has ended."""
    database = sqlite3.connect(os.environ["SHOP_LEDGER"], timeout=30)
    try:
        guard = synod.SqliteGuard(database)
        with guard.transaction(run.name, run.fencing_token):
            row = (run.name, run.due.timestamp(), run.fencing_token, run.start, os.getpid(), time.time())
            database.execute("INSERT INTO runs VALUES (?, ?, ?, ?, ?, ?, NULL)", row)
        await asyncio.sleep(WORK_S)
        with guard.transaction(run.name, run.fencing_token):
            database.execute("UPDATE runs SET ended = ? WHERE token = ?", (time.time(), run.fencing_token))
    finally:
        database.close()


@synod.every(1, name="default")
async def default(run: JobRun) -> None:
    """Each tick at most once."""
    await work(run)


@synod.every(1, name="all", missed="all", interrupted="again")
async def every_tick(run: JobRun) -> None:
    """Every tick at least once."""
    await work(run)


@synod.once(revision="1", name="create-ledger")
def create_ledger() -> None:
    """Create the table, before any run needs it."""
    with sqlite3.connect(os.environ["SHOP_LEDGER"]) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute(TABLE)
    database.close()


def make_jobs() -> synod.Jobs:
    """Return the jobs, with a client whose session ends soon after its process."""
    cell = synod.connect(os.environ["SHOP_CELL"], session_timeout_ms=SESSION_MS)
    name = Path(os.environ["SHOP_LEDGER"]).parent.name  # each test has jobs of its own
    return synod.Jobs(name, create_ledger, default, every_tick, cell=cell, grace=5)


if "SHOP_CELL" in os.environ:
    app = Starlette(lifespan=make_jobs().lifespan)

if __name__ == "__main__":
    make_jobs().run()
