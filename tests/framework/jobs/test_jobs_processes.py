"""Jobs in real processes: web servers with several workers, of which one is killed, and the audit."""

import os
import signal
import subprocess
import sys

import pytest

from framework.jobs.audit import audit, environment, mistakes_in, rows_of, wait_for_runs

SERVERS = {
    "uvicorn": ("uvicorn", "--workers", "3", "--port", "0", "jobs.shop:app"),
    "gunicorn": (
        "gunicorn",
        "--preload",
        "-w",
        "2",
        "-b",
        "127.0.0.1:0",
        "-k",
        "uvicorn_worker.UvicornWorker",
        "jobs.shop:app",
    ),
}


@pytest.mark.sampled(every=2)
@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_workers_of_a_server_share_the_jobs(server, hosts, tmp_path):
    """Each worker is a copy, also with code that was loaded before the fork. One is killed: its ticks go to others."""
    ledger = tmp_path / "ledger.sqlite"
    process = subprocess.Popen([sys.executable, "-m", *SERVERS[server]], env=environment(hosts, ledger))
    try:
        rows = wait_for_runs(ledger, 4)
        os.kill(rows[-1].pid, signal.SIGKILL)
        wait_for_runs(ledger, 12)
    finally:
        process.terminate()
        process.wait()
    rows = rows_of(ledger)
    assert mistakes_in(rows) == []
    assert process.pid not in {row.pid for row in rows}


@pytest.mark.slow
def test_the_audit_finds_no_mistake(hosts, tmp_path):
    """Processes are killed and stopped: no tick twice, none missing, none at the same time. It can run for minutes.

    `cd tests; python -m framework.jobs.audit 600`.
    """
    rows, mistakes = audit(hosts, tmp_path, seconds=8)
    assert mistakes == []
    assert len({row.pid for row in rows}) > 1


def test_the_audit_notices_mistakes():
    """A tick that is missing, begun twice, or begun while another run goes on."""
    from framework.jobs.audit import Row

    good = [
        Row(job, due, 10 * due + n, 1, 7, due, due + 0.5)
        for due in (1, 2, 3)
        for n, job in enumerate(("default", "all"))
    ]
    assert mistakes_in(good) == []
    assert "the tick 2 is missing" in mistakes_in([row for row in good if (row.job, row.due) != ("all", 2)])[0]
    assert "after" in mistakes_in([*good, Row("default", 3, 40, 1, 8, 3.6, 3.7)])[0]
    assert "before" in mistakes_in([*good, Row("default", 4, 40, 1, 8, 3.2, 4.7)])[0]
    assert len(mistakes_in([])) == 2
