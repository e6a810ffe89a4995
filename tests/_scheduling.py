"""Decide which worker of a parallel run gets which file of tests.

A file's worker depends only on that file. So a test follows the same tests in every run, and a new test gives no new neighbors to
the tests of other workers. Some workers finish early in return, which `WorkerTimes` shows.
"""

import functools
import re
import time
import zlib
from collections.abc import Iterable

import pytest
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

_FOLDERS_WITH_SERVERS = ("tests/interop/", "tests/framework/stores/")

_FOLDERS_OF_CLIENT_SYSTEMS = (
    "tests/client/",
    "tests/framework/distributed_system/",
    "tests/framework/http/",
    "tests/framework/service/",
)

_CASE_ON_ZOOKEEPER = re.compile(r"[\[-]zookeeper[\]-]")


def group_of(path: str, tests: Iterable[str]) -> str:
    """Return the name whose hash chooses a file's worker. Files that share a server have one name, so that it starts once."""
    for folder in _FOLDERS_WITH_SERVERS:
        if path.startswith(folder):
            return folder
    if path.startswith(_FOLDERS_OF_CLIENT_SYSTEMS) and any(map(_CASE_ON_ZOOKEEPER.search, tests)):
        return "client_systems"
    return path


class Scheduling(LoadFileScheduling):
    """Runs each file on the worker that its hash chooses, or in the quick tier on that of its table in `quick.toml`."""

    @functools.cached_property
    def _owners(self) -> dict[str, str]:
        return {path: f"gw{self._number_of(path) % self.numnodes}" for path in self.workqueue}

    def _number_of(self, path: str) -> int:
        if self.config.getoption("tier") == "quick":
            return self.config.pluginmanager.get_plugin("tier").table_of(path)
        return zlib.adler32(group_of(path, self.workqueue[path]).encode())

    def _assign_work_unit(self, node: WorkerController) -> None:
        """Send a worker its next file, or that of a worker that has crashed.

        A worker runs all that it was sent, so `--maxfail` could not stop one that had all its files. But it needs two tests,
        because it starts a test only when it knows the next one.
        """
        others = {other.gateway.id for other in self.nodes if other is not node}
        for path in list(self.workqueue):
            if self._owners[path] in others:
                continue
            self.workqueue.move_to_end(path, last=False)
            super()._assign_work_unit(node)
            if self._pending_of(self.assigned_work[node]) >= 2:
                return
        node.shutdown()


class WorkerTimes:
    """A pytest plugin that prints when each worker has finished."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._seconds: dict[str, float] = {}

    def pytest_testnodedown(self, node: WorkerController) -> None:
        self._seconds[node.gateway.id] = time.monotonic() - self._started_at

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        times = ", ".join(f"{worker} after {seconds:.0f} s" for worker, seconds in self._seconds.items())
        terminalreporter.write_line(f"Workers finished: {times}")
