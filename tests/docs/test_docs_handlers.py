"""The guide's worker and caller run as separate programs, and its advice on tests works."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import synod
from _cells import clean_environment
from _docs import blocks, example, page
from _waiting import PATIENCE_S

GUIDE = page("guide/handlers")
COMPRESS = blocks("python", GUIDE)[0].partition("with synod")[0]


@pytest.mark.slow
def test_the_caller_reaches_the_worker_which_exits_at_sigterm(hosts: str, tmp_path: Path) -> None:
    """As the guide says for a configured cell, the programs leave out `join=True`."""
    serving, calling = (
        [sys.executable, "-c", code.replace("join=True, ", "")]
        for code in (COMPRESS + example(GUIDE, "handler-worker"), example(GUIDE, "handler-caller"))
    )
    options = {"cwd": tmp_path, "env": clean_environment(SYNOD_CELL=hosts), "text": True}
    with subprocess.Popen(serving, **options) as worker:
        try:
            node, _, *rows = subprocess.check_output(calling, timeout=PATIENCE_S, **options).splitlines()
            assert node.endswith(f"/{worker.pid}")
            assert [row.split()[0] for row in rows] == [node]
            worker.terminate()
            assert worker.wait(PATIENCE_S) == 0
        finally:
            worker.kill()


def test_a_test_can_use_one_local_worker_or_stop_one_of_three() -> None:
    nodes, read = ["node1", "node2", "node3"], synod.Request("read", value=2)

    def double(request: synod.Request, _system: synod.DistributedSystem) -> int:
        return 2 * request.value

    with synod.DistributedSystem(nodes, cell="local", handler=double) as system:
        assert system.process_request(read).value == 4
        assert len(system.nodes) == 1
    with synod.DistributedSystem(nodes, join=False, handler=double) as system:
        system.stop_node("node1")
        assert {system.process_request(read).node for _ in range(4)} == {"node2", "node3"}
