"""A hung run is reported while it hangs, and the records of jobs do not accumulate in the cell."""

import asyncio
import itertools
import os

import pytest

import synod
from client.client_systems import wait_until
from synod.client._internal import clock_here
from synod.client.locks import _sweep
from synod.formats.jobs import JobRecord
from synod.framework.jobs import _once, cron_schedule, parse_schedule

_numbers = itertools.count(1)


@pytest.fixture
def app():
    """A name that no other test uses."""
    return f"upkeep-{os.getpid()}-{next(_numbers)}"


@pytest.mark.parametrize("mark", [synod.every(1, name="job"), synod.once(revision="1", name="job")])
async def test_a_hung_run_is_reported_while_it_hangs(hosts, app, caplog, monkeypatch, mark):
    """No later run starts, so no later run can report it."""
    monkeypatch.setattr(_once, "TELL_EVERY_S", 0.01)
    reported = asyncio.Event()

    @mark
    async def hang():
        await wait_until(lambda: "is still running after" in caplog.text, "the warning")
        reported.set()

    async with synod.Jobs(app, hang, cell=hosts):
        await wait_until(reported.is_set, "the end of the run")
    assert "timeout=" in caplog.text


@pytest.mark.parametrize(
    ("zone", "options", "warns"),
    [("Asia/Shanghai", {}, True), ("Asia/Shanghai", {"tz": "UTC"}, False), ("Etc/UTC", {}, False)],
)
async def test_a_schedule_that_ignores_tz_says_so(hosts, app, caplog, monkeypatch, zone, options, warns):
    """Schedules stay in UTC, as released, but a container's `TZ` suggests that the author expects otherwise."""
    monkeypatch.setenv("TZ", zone)
    async with synod.Jobs(app, synod.cron("0 3 1 1 *", name="job", **options)(lambda: None), cell=hosts):
        assert ("pass tz=" in caplog.text) == warns


async def test_a_new_record_sweeps_only_expired_ones(client, app, monkeypatch):
    """Revisions, running jobs, and records without an expiry stay, or work would be done twice."""
    monkeypatch.setattr(_sweep, "READS_PER_RECORD", 100)
    directory, moment = f"/jobs/{app}", 0.0001
    records = {
        "expired": JobRecord(due=1.0, state="done", forget_after=moment),
        "recent": JobRecord(due=1.0, state="done", forget_after=3_600),
        "released": JobRecord(due=1.0, state="done"),
        "migration": JobRecord(due=1.0, state="done", forget_after=moment, revisions=("1",)),
        "running": JobRecord(due=1.0, state="running", forget_after=moment),
    }
    for name, record in records.items():
        await client.create(f"{directory}/{name}", record.encode(), makepath=True)
    _, last = await client.create_stat(f"{directory}/running/run", ephemeral=True)

    async def has_time_passed():
        return (await client.set(directory, b"")).mtime > last.mtime + 1

    async def is_swept():
        return await client.exists(f"{directory}/expired") is None

    await wait_until(has_time_passed, "the cell's clock")
    async with await client.claim(f"{directory}/user-1", apart=60):
        await wait_until(is_swept, "the sweep")
    await _sweep.sweep_sometimes(client, f"{directory}/user-1")
    assert set(await client.children(directory)) == {"recent", "released", "migration", "running", "user-1"}


async def test_a_record_outlives_the_next_run_of_its_job(hosts, client, app):
    """A job that must run every tick, and a tick that a caller has named, are never forgotten."""
    rare = synod.every(400 * 86_400, name="rare")(lambda: None)
    every_tick = synod.cron("0 3 1 1 *", name="all", missed="all")(lambda: None)
    async with synod.Jobs(app, rare, every_tick, cell=hosts), await client.claim(f"/jobs/{app}/named", due=1e9):
        kept = {
            name: JobRecord.decode((await client.get(f"/jobs/{app}/{name}"))[0], name)
            for name in ("rare", "all", "named")
        }
    now = clock_here().wall_ms() / 1_000
    assert now + kept["rare"].forget_after > parse_schedule(kept["rare"].schedule, "rare").after(now) + 86_400
    assert (kept["all"].forget_after, kept["named"].forget_after) == (0, 0)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("0 0 12 * * ?", "0 0 12 * * *"),
        ("0 0 12 ? * MON-FRI *", "0 0 12 * * MON-FRI"),
        ("0 3 ? * 1", "0 3 * * 1"),
        ("0 3 * * sat-sun", "0 3 * * sat-7"),
        ("0 3 * * 6-0", "0 3 * * 6-7"),
        ("0 3 * January Monday-Sunday", "0 3 * Jan Mon-7"),
        ("@DAILY", "0 0 * * *"),
        ("0 3 * * sun-sun,0-0", "0 3 * * sun-sun,0-0"),
    ],
)
def test_other_dialects_are_translated(written, meant):
    """Into standard fields, which every reader of the stored schedule understands."""
    assert str(cron_schedule(written)) == meant


@pytest.mark.parametrize(
    ("written", "cure"),
    [
        ("0 0 12 ? * 2", "write names"),
        ("0 12 * * ? *", "no field for the year"),
        ("0 0 12 * * ? 2030", "no field for the year"),
        ("0~30 3 * * *", "fixed number"),
        ("H 3 * * *", "fixed number"),
        ("0 22-2 * * *", "split it"),
        ("0 3 * * fri-mon", "split it"),
        ("0 0 31 2 *", "that day does not exist"),
        ("@every 5m", "synod.every"),
    ],
)
def test_ambiguous_schedules_name_the_cure(written, cure):
    """A guess would run the job at other times than its author expects."""
    with pytest.raises(synod.base.BadArguments, match=cure):
        synod.cron(written)
