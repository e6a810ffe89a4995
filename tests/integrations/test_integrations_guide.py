"""The examples of docs/guide/django.md run when they are pasted, and print what they say."""

from __future__ import annotations

import re
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from apscheduler.events import EVENT_JOB_EXECUTED
from celery import Celery
from starlette.testclient import TestClient

from client.client_systems import PATIENCE_S
from synod.testing import CellFixture

GUIDE = Path(__file__).parents[2] / "docs" / "guide" / "django.md"
EXAMPLES = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), flags=re.DOTALL)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: re.sub(r"\W+", "-", example[:30]))
def test_an_example_prints_what_it_says(
    example: str, synod_cell: CellFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    """The scheduler runs in two copies of the program, and does not wait until three o'clock."""
    copies: list[dict[str, Any]] = [{"INSTALLED_APPS": []} for _ in range(2 if "scheduler.start()" in example else 1)]
    for names in copies:
        exec(example, names)
    have_run = threading.Semaphore(0)
    at = datetime.now(UTC)
    schedulers = [names["scheduler"] for names in copies if "scheduler" in names]
    for scheduler in schedulers:
        scheduler.add_listener(lambda _: have_run.release(), EVENT_JOB_EXECUTED)
        scheduler.modify_job("report", next_run_time=at, misfire_grace_time=None)
    assert all(have_run.acquire(timeout=PATIENCE_S) for _ in schedulers)
    for scheduler in schedulers:
        scheduler.shutdown()
    said = re.findall(r"^ *print\(.*\) +# (.*)$", example, flags=re.MULTILINE)
    assert capsys.readouterr().out.splitlines() == said
    if "Quick" in copies[0]:
        assert copies[0]["Quick"](Celery("shop"), lazy=True).session_timeout_ms == 4_000


def test_a_service_with_jobs_and_settings_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    """The example of docs/guide/jobs.md, on the one in-process cell that all its parts share."""
    monkeypatch.setenv("SYNOD_CELL", "local")
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.with_name("jobs.md").read_text(), flags=re.DOTALL)
    [example] = [block for block in blocks if "synod.Service(" in block]
    names: dict[str, Any] = {"__name__": "shop"}
    exec(example, names)
    with TestClient(names["app"]) as client:
        assert client.post("/orders/7/pay").json() == {"paid": 7}
        assert client.portal is not None
        assert "shop.delete_old_orders" in client.portal.call(names["app"].cell.children, "/jobs/shop")
        assert names["settings"].now.keep_days == 30
