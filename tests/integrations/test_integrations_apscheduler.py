"""`synod.apscheduler.Once`: several copies of a program with APScheduler 3 run each job once."""

import asyncio
import contextlib
import itertools
import queue
import subprocess
import sys
import threading
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED, JobExecutionEvent
from apscheduler.executors.asyncio import AsyncIOExecutor
from apscheduler.executors.pool import ProcessPoolExecutor, ThreadPoolExecutor
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.base import BaseTrigger
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.interval import IntervalTrigger

from _waiting import PATIENCE_S, wait_for, wait_until
from synod.apscheduler import SKIPPED, Once
from synod.base import BadArguments, UserError
from synod.client import WrongEnvironment
from synod.formats.jobs import JobRecord
from synod.integrations.apscheduler._once import _distance
from synod.testing import CellFixture

TESTS = Path(__file__).parents[1]


def start_copy(ledger: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-m", "integrations.apscheduler_copy", ledger], cwd=TESTS)


@pytest.mark.slow
async def test_each_run_is_in_one_copy_and_others_go_on_when_one_dies(tmp_path: Path, synod_cell: CellFixture) -> None:
    """Jobs by the clock and by an interval, as coroutines and as plain functions."""
    ledger = tmp_path / "ledger"
    ledger.touch()
    copies = [start_copy(ledger) for _ in range(3)]

    def runs() -> list[tuple[str, str, int]]:
        lines = [line.split() for line in ledger.read_text().splitlines()]
        return [(job, due, int(pid)) for job, due, pid in lines]

    def have_run(pids: set[int]) -> bool:
        done = Counter(job for job, _, pid in runs() if pid in pids)
        return len(done) == 2 and min(done.values()) >= 2

    try:
        await wait_until(lambda: have_run({copy.pid for copy in copies}), "the first runs")
        busiest = Counter(pid for _, _, pid in runs()).most_common(1)[0][0]
        [killed] = [copy for copy in copies if copy.pid == busiest]
        killed.kill()
        killed.wait()
        synod_cell.expire()
        before = len(runs())
        await wait_until(
            lambda: len(runs()) > before + 5 and have_run({c.pid for c in copies} - {busiest}), "more runs"
        )
    finally:
        for copy in copies:
            copy.kill()
            copy.wait()
    ticks = [(job, due) for job, due, _ in runs()]
    assert len(set(ticks)) == len(ticks)
    often = sorted(float(due) for job, due in ticks if job == "often")
    assert all(later - earlier >= 0.19 for earlier, later in itertools.pairwise(often))


def report() -> str:
    return "sent"


async def areport() -> str:
    return "sent"


async def test_the_events_tell_which_copy_has_run_a_job(synod_cell: CellFixture) -> None:
    """The others show SKIPPED in place of the result. A scheduler that ends closes its client."""
    at = datetime.now(UTC) + timedelta(seconds=0.3)
    seen: list[Any] = []
    all_seen = asyncio.Event()

    def note(event: JobExecutionEvent) -> None:
        seen.append(event.retval)
        if len(seen) == 4:
            all_seen.set()

    schedulers = []
    for _ in range(2):
        scheduler = AsyncIOScheduler(executors={"default": Once(AsyncIOExecutor())}, timezone="UTC")
        scheduler.add_listener(note, EVENT_JOB_EXECUTED)
        for job in (report, areport):
            scheduler.add_job(job, "date", run_date=at, id=f"daily/{job.__name__}", misfire_grace_time=None)
        scheduler.start()
        schedulers.append(scheduler)
    async with asyncio.timeout(PATIENCE_S):
        await all_seen.wait()
    assert sorted(map(str, seen)) == ["sent", "sent", "synod.apscheduler.SKIPPED", "synod.apscheduler.SKIPPED"]
    assert SKIPPED in seen
    with synod_cell.connect_blocking() as cell:
        assert sorted(cell.children("/jobs/apscheduler")) == ["daily%2Fareport", "daily%2Freport"]
    for scheduler in schedulers:
        scheduler.shutdown()
    await wait_until(partial(has_sessions, synod_cell, 1), "the end of all clients but that of this process")


async def has_sessions(cell: CellFixture, count: int) -> bool:
    """Whether the cell's answer to the word `stat` shows so many clients."""
    reader, writer = await asyncio.open_connection(*cell.hosts.split(":"))
    writer.write(b"stat")
    told = await reader.read()
    writer.close()
    await writer.wait_closed()
    return told.count(b"[1]") == count


async def test_a_copy_whose_clock_is_ahead_runs_nothing(synod_cell: CellFixture) -> None:
    """It would use up the runs of all copies until that time. A machine that boots may show a wrong one."""
    ended: asyncio.Queue[JobExecutionEvent] = asyncio.Queue()
    executor = Once(AsyncIOExecutor())
    scheduler = AsyncIOScheduler(executors={"default": executor}, timezone="UTC")
    scheduler.add_listener(ended.put_nowait, EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
    scheduler.start()
    async with asyncio.timeout(PATIENCE_S):
        for function in (report, areport):
            job = scheduler.add_job(function, "interval", hours=1, id=function.__name__)
            executor.submit_job(job, [datetime.now(UTC) + timedelta(hours=2)])
            assert "s ahead of the cell's" in str((await ended.get()).exception)
            executor.submit_job(job, [datetime.now(UTC)])
            assert (await ended.get()).retval == "sent"
    scheduler.shutdown()
    await wait_until(partial(has_sessions, synod_cell, 1), "the end of its client")


def test_jobs_that_the_copies_cannot_tell_apart_are_refused(
    synod_cell: CellFixture, caplog: pytest.LogCaptureFixture
) -> None:
    """The log says so when they are added, and what to do."""
    ran = threading.Event()
    scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor()), "all": ThreadPoolExecutor()})
    scheduler.start()
    for city in ("Rome", "Oslo"):
        scheduler.add_job(report, "interval", hours=1, name=city)
    scheduler.add_job(report, "cron", hour=3, jitter=60, id="jitter")
    scheduler.add_job(report, OrTrigger([IntervalTrigger(hours=1)]), id="or")
    scheduler.add_job(ran.set, "interval", hours=1, jitter=60, executor="all", next_run_time=datetime.now(UTC))
    assert ran.wait(PATIENCE_S)
    scheduler.shutdown()
    told = "\n".join(record.message for record in caplog.records if record.levelname == "ERROR")
    assert "the job 'Oslo' needs an `id` in add_job" in told
    assert "has a `jitter`" in told
    assert "combines an interval with other triggers" in told
    assert len(told.splitlines()) == 3
    with pytest.raises(UserError, match="process pool"):
        Once(ProcessPoolExecutor(1))
    with pytest.raises(BadArguments, match="executor must be an APScheduler 3 executor"):
        Once("threadpool")  # type: ignore[arg-type]
    with pytest.raises(BadArguments, match="app must be a non-empty name"):
        Once(ThreadPoolExecutor(), app="a/b")


def test_an_id_may_be_a_hash_or_any_text(synod_cell: CellFixture) -> None:
    """An MD5 has 32 hex digits like the ids that APScheduler draws. No path may have an emoji or a tab."""
    ended: queue.Queue[JobExecutionEvent] = queue.Queue()
    scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor())}, timezone="UTC")
    scheduler.add_listener(ended.put, EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
    scheduler.start()
    hashes = ["0cc175b9c0f1b6a831c399e269772661", "92eb5ffee6ae2fec3ad71c777531578f"]
    for id_ in (*hashes, "\N{E-MAIL SYMBOL}\tmail"):
        scheduler.add_job(report, id=id_, misfire_grace_time=None)
        assert ended.get(timeout=PATIENCE_S).retval == "sent"
    scheduler.shutdown()
    assert sorted(synod_cell.connect_blocking().children("/jobs/apscheduler")) == ["%F0%9F%93%A7%09mail", *hashes]


def test_any_function_that_no_other_job_has_needs_no_id(
    synod_cell: CellFixture, caplog: pytest.LogCaptureFixture
) -> None:
    """APScheduler has no reference to a function in a `lifespan`, a lambda or a partial. Two lambdas have one name."""

    def nested() -> str:
        return "sent"

    ended: queue.Queue[JobExecutionEvent] = queue.Queue()
    scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor())}, timezone="UTC")
    scheduler.add_listener(ended.put, EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
    scheduler.start()
    for function in (nested, lambda: "sent", partial(report)):
        scheduler.add_job(function, misfire_grace_time=None)
        assert "needs an `id`" not in caplog.text
        assert ended.get(timeout=PATIENCE_S).retval == "sent"
    for other in (lambda: "another", partial(report)):
        scheduler.add_job(other, "interval", hours=1)
    scheduler.shutdown()
    assert caplog.text.count("needs an `id`") == 2
    here = f"{__name__}.test_any_function_that_no_other_job_has_needs_no_id.<locals>"
    names = {f"{here}.nested", f"{here}.<lambda>", f"{__name__}.report"}
    assert set(synod_cell.connect_blocking().children("/jobs/apscheduler")) == names


def test_a_program_may_load_its_jobs_again(synod_cell: CellFixture, caplog: pytest.LogCaptureFixture) -> None:
    """It removes them and adds the same functions, without an `id`, under which they ran before."""
    ended: queue.Queue[JobExecutionEvent] = queue.Queue()
    scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor())}, timezone="UTC")
    scheduler.add_listener(ended.put, EVENT_JOB_EXECUTED)
    scheduler.start()
    for remove in (lambda job: job.remove(), lambda _: scheduler.remove_all_jobs(), lambda _: None):
        job = scheduler.add_job(report, "cron", second="*", misfire_grace_time=None)
        assert ended.get(timeout=PATIENCE_S).retval == "sent"
        remove(job)
    scheduler.shutdown()
    assert "needs an `id`" not in caplog.text
    assert synod_cell.connect_blocking().children("/jobs/apscheduler") == [f"{__name__}.report"]


async def test_a_scheduler_that_starts_again_knows_its_jobs(synod_cell: CellFixture) -> None:
    """Its first shutdown has removed them. So it is with the `lifespan` of an application in several tests."""
    ended: asyncio.Queue[JobExecutionEvent] = asyncio.Queue()
    scheduler = AsyncIOScheduler(executors={"default": Once(AsyncIOExecutor())}, timezone="UTC")
    scheduler.add_listener(ended.put_nowait, EVENT_JOB_EXECUTED)
    for _ in range(2):
        scheduler.add_job(areport, "cron", second="*", misfire_grace_time=None)
        scheduler.start()
        async with asyncio.timeout(PATIENCE_S):
            assert (await ended.get()).retval == "sent"
        scheduler.shutdown()
        await wait_until(lambda: not scheduler.running, "the end of the scheduler")


def test_a_reminder_is_not_taken_for_an_earlier_one(synod_cell: CellFixture, caplog: pytest.LogCaptureFixture) -> None:
    """Jobs for single dates that have one function are different ones, also when the first one has ended."""
    scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor())}, timezone="UTC")
    scheduler.start()
    for hours in (1, 2):
        scheduler.add_job(report, "date", run_date=datetime.now(UTC) + timedelta(hours=hours)).remove()
    scheduler.shutdown()
    assert "needs an `id`" in caplog.text


@pytest.mark.parametrize(
    ("interval", "hours"),
    [({"days": 1}, 2), ({"weeks": 2, "hour": 3}, 2), ({"months": 1}, 80), ({"years": 1, "months": 1}, 80)],
)
def test_copies_that_count_days_from_their_own_start_run_once_in_an_interval(
    interval: dict[str, int], hours: float
) -> None:
    """Another copy may begin its run after a little less than the shortest interval that the calendar has."""
    trigger = CalendarIntervalTrigger(**interval, timezone="Europe/Berlin", start_date="2027-01-01")
    times = [trigger.get_next_fire_time(None, datetime.now(UTC))]
    for _ in range(800):
        times.append(trigger.get_next_fire_time(times[-1], times[-1]))
    shortest = min(later.timestamp() - earlier.timestamp() for earlier, later in itertools.pairwise(times))
    assert shortest - hours * 3_600 < _distance(trigger) < shortest


def test_a_trigger_of_the_program_may_have_days() -> None:
    """They may be names of weekdays. The copies tell its runs apart by their times."""

    class Workdays(BaseTrigger):  # type: ignore[misc]
        days = ("monday", "friday")

        def get_next_fire_time(self, _previous: datetime | None, now: datetime) -> datetime:
            return now

    assert _distance(Workdays()) == 0.0


def hourly(results: queue.Queue[object]) -> BackgroundScheduler:
    """Start a scheduler whose hourly job is due now, and that reports each result or error."""
    executors = {"default": Once(ThreadPoolExecutor())}
    scheduler = BackgroundScheduler(executors=executors, job_defaults={"max_instances": 2}, timezone="UTC")
    scheduler.add_listener(lambda e: results.put(e.exception or e.retval), EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
    scheduler.add_job(report, "interval", hours=1, id="report", next_run_time=datetime.now(UTC), misfire_grace_time=600)
    scheduler.start()
    return scheduler


@pytest.mark.usefixtures("synod_cell")
def test_a_requested_run_is_not_skipped() -> None:
    """`modify_job(next_run_time=now)` runs within the interval; the start of another process does not."""
    results: queue.Queue[object] = queue.Queue()
    with contextlib.ExitStack() as stack:
        stack.callback(hourly(results).shutdown)
        assert results.get(timeout=PATIENCE_S) == "sent"
        second = hourly(results)
        stack.callback(second.shutdown)
        assert results.get(timeout=PATIENCE_S) is SKIPPED
        second.modify_job("report", next_run_time=datetime.now(UTC))
        assert results.get(timeout=PATIENCE_S) == "sent"


def test_a_request_in_startup_code_runs_once_and_says_so(
    synod_cell: CellFixture, caplog: pytest.LogCaptureFixture
) -> None:
    """Every process makes that request."""
    with synod_cell.connect_blocking().claim("/jobs/apscheduler/report", due=datetime.now(UTC) - timedelta(minutes=1)):
        pass
    scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor())}, timezone="UTC")
    scheduler.add_job(report, "interval", hours=1, id="report", misfire_grace_time=600)
    scheduler.start()
    try:
        scheduler.modify_job("report", next_run_time=datetime.now(UTC))
        wait_for(lambda: "skipped" in caplog.text, "the warning")
    finally:
        scheduler.shutdown()


@pytest.mark.usefixtures("synod_cell")
def test_another_environment_gets_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """Instead of skipping the run that staging has taken."""
    results: queue.Queue[object] = queue.Queue()
    seen = []
    for environment in ("staging", "production"):
        monkeypatch.setenv("SYNOD_ENV", environment)
        scheduler = hourly(results)
        seen.append(results.get(timeout=PATIENCE_S))
        scheduler.shutdown()
    assert (seen[0], type(seen[1])) == ("sent", WrongEnvironment)


@pytest.mark.parametrize(("grace", "seconds"), [(600, 4_200), (None, 0)])
def test_the_record_of_a_single_run_expires(synod_cell: CellFixture, grace: int | None, seconds: int) -> None:
    """Jobs for each user do not fill the cell, unless APScheduler could still run their date at any later time."""
    done = threading.Event()
    scheduler = BackgroundScheduler(executors={"default": Once(ThreadPoolExecutor())}, timezone="UTC")
    scheduler.add_job(done.set, "date", id="remind-7", misfire_grace_time=grace)
    scheduler.start()
    assert done.wait(PATIENCE_S)
    scheduler.shutdown()
    data, _ = synod_cell.connect_blocking().get("/jobs/apscheduler/remind-7")
    assert JobRecord.decode(data, "remind-7").forget_after == seconds
