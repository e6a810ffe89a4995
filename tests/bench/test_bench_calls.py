"""The common write stays short. Calls are counted, since times vary too much for a test."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from bench._service_calls import IDEMPOTENT, IDEMPOTENT_TRANSFER, LOCAL, TRANSFER, WRITES, calls_of
from bench.calls import main

from synod.testing import CellFixture

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(("write", "calls_max"), [(LOCAL, 39), (IDEMPOTENT, 47)], ids=["plain", "idempotent"])
def test_a_local_write_makes_few_calls(synod_cell: CellFixture, write, calls_max):
    """Each call costs about 0.5% of a small request. `python -m bench.calls --functions` lists them."""
    calls = asyncio.run(calls_of(write, synod_cell.hosts))
    assert 0 < calls.service.total() <= calls_max, calls.service
    assert calls.run.total() <= 1, calls.run


@pytest.mark.parametrize(
    ("write", "has_django", "calls_max"),
    [(TRANSFER, False, 603), (IDEMPOTENT_TRANSFER, False, 743), (TRANSFER, True, 629)],
    ids=["plain", "idempotent", "django installed"],
)
def test_a_transfer_between_two_records_stays_within_its_budget(synod_cell: CellFixture, write, has_django, calls_max):
    """The count includes the commit and the cell's client. The budget allows a few calls of background work.

    It is taken in a new process, because the client makes more calls once another test has imported OpenTelemetry. Where Django is
    installed, each attempt is ready to hold its SQL, because the attempt may import Django.
    """
    script = "" if has_django else "import sys; sys.modules['django'] = None;"
    script += (
        "import asyncio; from bench._service_calls import Write, calls_of;"
        f"print(asyncio.run(calls_of({write!r}, {synod_cell.hosts!r})).service.total())"
    )
    assert 0 < int(subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, timeout=60)) <= calls_max


@pytest.mark.thorough
def test_every_kind_of_write_is_counted(capsys, monkeypatch):
    """Also a forwarded write, a write with state, and the requests to the core."""
    monkeypatch.setattr("sys.argv", ["calls"])
    main()
    printed = capsys.readouterr().out
    assert all(f"| {title} | " in printed for title in ("write", *(write.title for write in WRITES)))
