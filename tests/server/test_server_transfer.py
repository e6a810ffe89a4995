"""A real replica takes over a peer's snapshot: its disk thread, its files and its second connection."""

import os

import pytest

from _cells import STEADY, RealCell
from _waiting import wait_for
from synod.client import BlockingCell

pytestmark = pytest.mark.slow


def test_a_replica_that_no_log_reaches_catches_up_by_a_snapshot(tmp_path):
    """It loads the state from the temporary file, installs that, and has the digest of its peers."""
    with RealCell(tmp_path, settings={**STEADY, "limits.snapshot_log_bytes": 1 << 20}) as cell:
        leader = cell.wait_settled()
        away = (leader + 1) % 3
        cell.processes.kill(away)
        with BlockingCell(f"127.0.0.1:{cell.ports[leader]}", timeout=30.0) as client:
            client.create("/large", b"")
            first = set(tmp_path.rglob("log-*.seg"))

            def is_trimmed():
                """Write once more; return whether only the replica that is away has kept the beginning of its log."""
                client.set("/large", os.urandom(900_000))
                return len({path.parent for path in first if path.exists()}) <= 1

            wait_for(is_trimmed, "the end of the first segments")
        cell.wait_settled()
        wait_for(lambda: cell.status(away)["snapshot_slot"], "a snapshot")
        cell.wait_digests()
        assert "fetching a snapshot" in cell.whole_output(away)
        assert "Traceback" not in cell.whole_output(away)
