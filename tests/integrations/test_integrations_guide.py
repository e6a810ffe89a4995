"""The examples in the guides to Django, APScheduler and Celery that need more than a cell."""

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


def test_the_job_of_a_service_changes_its_table(synod_cell: CellFixture) -> None:
    """The example of docs/guide/jobs.md. The test calls the job instead of waiting for an hour."""
    names: dict[str, Any] = {"__name__": "shop"}
    exec(example(page("guide/jobs"), "jobs-with-service"), names)
    orders = names["orders"].blocking

    @names["app"].transaction
    def add_orders() -> None:
        for number in (1, 2):
            orders.add(names["Order"](id=number, canceled=number == 1))

    with TestClient(names["app"]) as client:
        add_orders()
        assert client.portal is not None
        client.portal.call(names["clean_up"])
        assert [order.id for order in orders.find()] == [2]
        assert "shop.clean_up" in synod_cell.connect_blocking().children("/jobs/shop")
