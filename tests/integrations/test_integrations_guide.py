"""The examples in the guides to Django, APScheduler and Celery that need more than a cell."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from typing import Any

import pytest
from apscheduler.events import EVENT_JOB_EXECUTED
from celery import Celery
from starlette.testclient import TestClient

from _docs import example, page, printed
from _waiting import PATIENCE_S
from synod.testing import CellFixture


def test_an_example_prints_what_it_says(synod_cell: CellFixture, capsys: pytest.CaptureFixture[str]) -> None:
    """Two schedulers run the job once between them. The test does not wait until three o'clock."""
    code = example(page("guide/integrations"), "apscheduler-report")
    processes: list[dict[str, Any]] = [{}, {}]
    for names in processes:
        exec(code, names)
    have_run = threading.Semaphore(0)
    at = datetime.now(UTC)
    schedulers = [names["scheduler"] for names in processes]
    for scheduler in schedulers:
        scheduler.add_listener(lambda _: have_run.release(), EVENT_JOB_EXECUTED)
        scheduler.modify_job("report", next_run_time=at, misfire_grace_time=None)
    assert all(have_run.acquire(timeout=PATIENCE_S) for _ in schedulers)
    for scheduler in schedulers:
        scheduler.shutdown()
    assert capsys.readouterr().out.splitlines() == printed(code)


def test_the_subclass_of_the_beat_scheduler_has_a_shorter_session() -> None:
    names: dict[str, Any] = {}
    exec(example(page("guide/integrations"), "celery-quick"), names)
    assert names["Quick"](Celery("shop"), lazy=True).session_timeout_ms == 4_000


def test_the_django_settings_install_the_application() -> None:
    names: dict[str, Any] = {"INSTALLED_APPS": []}
    exec(example(page("guide/integrations"), "django-settings"), names)
    assert names["INSTALLED_APPS"] == ["synod.django"]


def test_a_service_with_jobs_and_settings_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    """The example of docs/guide/jobs.md, on the one in-process cell that all its parts share."""
    monkeypatch.setenv("SYNOD_CELL", "local")
    names: dict[str, Any] = {"__name__": "shop"}
    exec(example(page("guide/jobs"), "jobs-with-service"), names)
    with TestClient(names["app"]) as client:
        assert client.post("/orders/7/pay").json() == {"paid": 7}
        assert client.portal is not None
        assert "shop.delete_old_orders" in client.portal.call(names["app"].cell.children, "/jobs/shop")
        assert names["settings"].now.keep_days == 30
