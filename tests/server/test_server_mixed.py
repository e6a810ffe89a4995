"""Compiled and pure replicas work together in one cell."""

import sys

import pytest
from kazoo.client import KazooClient

from _cells import RealCell
from _peers import COMPILED_PYTHON


@pytest.mark.slow
@pytest.mark.requires("compiled", "pure")
def test_a_mixed_cell_agrees(tmp_path) -> None:
    """Whichever kind leads, all replicas reach the same state, as their digests show."""
    pythons = (str(COMPILED_PYTHON), sys.executable, sys.executable)
    with RealCell(tmp_path / "cell", pythons=pythons) as cell:
        assert [cell.status(number)["compiled"] for number in range(3)] == [True, False, False]
        client = KazooClient(hosts=cell.hosts, timeout=10)
        client.start(timeout=30)
        led = set()
        for _ in range(4):  # on a busy machine the killed replica may lead again
            leader = cell.wait_leader()
            led.add(leader)
            for number in range(20):
                client.retry(client.ensure_path, f"/mixed/{leader}/{number % 10}")
                client.retry(client.set, f"/mixed/{leader}/{number % 10}", b"%d" % number)
            cell.processes.kill(leader)
            cell.wait_settled()
            if len(led) == 2:
                break
        client.stop()
        client.close()
        cell.wait_digests()
        assert len(led) == 2
