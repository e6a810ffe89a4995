"""No kind of job runs at an edge site, and each says so once."""

import logging
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from apscheduler.executors.debug import DebugExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery

import synod
from synod.apscheduler import Once
from synod.celery import Scheduler


@pytest.fixture(autouse=True)
def at_site(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    (tmp_path / "client.toml").write_text('edge = "store-17"')
    monkeypatch.setenv("SYNOD_CONFIG", str(tmp_path / "client.toml"))
    monkeypatch.setenv("SYNOD_CELL", "local")
    caplog.set_level(logging.WARNING)  # what `synod run` shows by default


@pytest.mark.parametrize("cell", [None, "local"])
def test_jobs_do_not_run(cell: str | None, caplog: pytest.LogCaptureFixture) -> None:
    runs, threads = [], set(threading.enumerate())

    @synod.once(revision="1")
    def migrate() -> None:
        runs.append("once")

    with synod.Jobs("shop", migrate, cell=cell):
        pass
    assert not runs
    assert not [thread for thread in set(threading.enumerate()) - threads if thread.name == "synod-jobs"]
    assert caplog.text.count("not at this edge site") == 1


def test_apscheduler_submits_nothing(caplog: pytest.LogCaptureFixture) -> None:
    submitted = []

    class Executor(DebugExecutor):
        def submit_job(self, job, _run_times) -> None:
            submitted.append(job)

    scheduler = BackgroundScheduler(executors={"default": (once := Once(Executor()))})
    scheduler.start(paused=True)
    try:
        once.submit_job(scheduler.add_job(print, "interval", hours=1, id="report"), [datetime.now(UTC)])
    finally:
        scheduler.shutdown()
    assert not submitted
    assert caplog.text.count("not at this edge site") == 1


def test_celery_beat_does_not_stand_for_election(caplog: pytest.LogCaptureFixture) -> None:
    app = Celery("shop", broker="memory://")
    app.conf.update(beat_schedule={"report": {"task": "report", "schedule": timedelta(milliseconds=1)}})
    beat = Scheduler(app, max_interval=0.01)
    try:
        beat.tick()
        assert beat._election is None
    finally:
        beat.close()
    assert caplog.text.count("not at this edge site") == 1
