"""One copy of a program with APScheduler 3. It appends each run to the file that its argument names."""

import asyncio
import json
import os
import sys
from pathlib import Path

from apscheduler.executors.asyncio import AsyncIOExecutor
from apscheduler.schedulers.asyncio import AsyncIOScheduler

import synod
from synod.apscheduler import Once


def note(job: str) -> None:
    """Append the job, its tick as the cell knows it, and this process."""
    record = json.loads(synod.process_cell().get(f"/jobs/apscheduler/{job}")[0])
    with Path(sys.argv[1]).open("a") as ledger:
        ledger.write(f"{job} {record['due']} {os.getpid()}\n")


async def by_clock() -> None:
    """Run at every second."""
    await asyncio.to_thread(note, "integrations.apscheduler_copy.by_clock")


def by_interval() -> None:
    """Run every 0.2 s, in a thread."""
    note("often")


async def main() -> None:
    """Run until the process is killed."""
    scheduler = AsyncIOScheduler(
        executors={"default": Once(AsyncIOExecutor())}, job_defaults={"misfire_grace_time": None}, timezone="UTC"
    )
    scheduler.add_job("integrations.apscheduler_copy:by_clock", "cron", second="*")
    scheduler.add_job(by_interval, "interval", seconds=0.2, id="often")
    scheduler.start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
