"""The benchmark of state counts only writes that were applied, and compares cases within a round."""

import contextlib
import json
import socket
from array import array

import pytest
from bench._state_load import Caller, Ledger
from bench._state_report import CELL, markdown
from bench.state import CASES, available, main

BUSY = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 2\r\n\r\n{}"


def counted(count):
    return b'HTTP/1.1 200 OK\r\ncontent-length: 11\r\n\r\n{"count":%d}' % count


@pytest.mark.parametrize(("count", "is_right"), [(1, False), (2, True), (3, True), (4, False)])
def test_the_audit_finds_a_lost_and_a_repeated_write(count, is_right):
    """Two of three writes are acknowledged. The third may have been applied, but does not count as a write."""
    ledger, latencies = Ledger(1), array("d")
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        contextlib.closing(Caller(server.getsockname()[1], ledger, is_idempotent=True)) as caller,
    ):
        assert len({caller.next() for _ in range(3)}) == 3, "each request has its own Idempotency-Key"
        responses = counted(1) + BUSY + counted(count)
        assert [caller.take(part, 0.0, latencies) for part in (responses[:-1], responses[-1:])] == [2, 1]
    assert len(latencies) == 2
    with contextlib.nullcontext() if is_right else pytest.raises(RuntimeError, match="2 of 3 writes"):
        ledger.check(0)


def test_a_missing_store_is_skipped_with_a_note(monkeypatch, capsys):
    monkeypatch.setenv("PATH", "")
    titles = [case.title for case in available(CASES)]
    assert CELL in titles
    assert not [title for title in titles if "Redis" in title or "Restate" in title]
    assert "Redis is skipped: it needs `apt-get install redis-server`" in capsys.readouterr().err


@pytest.mark.thorough
@pytest.mark.parametrize(("limits", "rows"), [("none", 0), ("", 7)])
def test_the_benchmark_runs_and_its_report_compares_within_rounds(tmp_path, capsys, limits, rows):
    """With a real cell. A case that takes twice the cell's CPU time in each round has the ratio 2, whatever the drift."""
    path = tmp_path / "report.json"
    main(["--smoke", "--cases", "none", "--limits", limits, "--data", str(tmp_path), "--json", str(path)])
    printed = capsys.readouterr().out
    assert "All counters passed the audit." in printed
    assert printed.partition("| Measured |")[2].count("\n|") == rows + bool(rows)

    report = json.loads(path.read_text())
    report["rows"] = [
        {
            "title": title,
            "is_idempotent": False,
            "turns": [{"cpu_us": us, "instance_us": 1, "rate": 1, "p99_ms": 1, "other_cores": 0} for us in cpu_us],
        }
        for title, cpu_us in ((CELL, (100, 300, 200)), ("Other", (200, 600, 400)))
    ]
    assert "| Other | 2.00 | 400 (300 to 500) |" in markdown(report)
