"""Decide which worker of a parallel run gets which test.

Many tests wait for real processes, which must get the CPU when they need it. Others compute in virtual time, and do not
care when. So one worker runs only the latter, at a low priority, in the time that the others leave.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
from pathlib import Path

from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController

_COMPUTING = (
    *(f"tests/core/{package}/" for package in ("model", "paxos", "replica", "tree")),
    *(f"tests/{package}/" for package in ("framework/balance", "framework/shards", "tools/sim", "wire")),
)

_BACKGROUND_WORKER = "gw5"
"""The sixth worker: a run with fewer workers has none to spare."""

_BACKGROUND_NICENESS = 10
"""Leaves it a tenth of a busy core, so that its tests end within their timeout."""

_OF_REAL_SYSTEMS = re.compile(r"[\[-](cell|zookeeper)[\]-]")

_OF_POSTGRES = re.compile(r"postgres|psycopg|asyncpg")


def take_priority() -> None:
    """Lower the priority of this process if it is the background worker."""
    if os.environ.get("PYTEST_XDIST_WORKER") == _BACKGROUND_WORKER:
        os.nice(_BACKGROUND_NICENESS)


class FixedScheduling(LoadScopeScheduling):
    """Each table of `quick.toml` runs on one worker, so a test of the quick tier always follows the same tests."""

    def _split_scope(self, nodeid: str) -> str:
        return self.config.pluginmanager.get_plugin("tier").worker_of(nodeid)


class Scheduling(LoadScopeScheduling):
    """Each test goes to whichever worker is free, but tests that share something costly stay together on one worker.

    So a cell of a module, each system that interop tests compare, and each image of a machine is made once in a run, and
    not once for each worker. What stays together begins first, in the order of its size: only short tests come last. (A
    group marker cannot say this: the scheduler knows a test only by its id.)
    """

    def _split_scope(self, nodeid: str) -> str:
        path, _, name = nodeid.partition("::")
        if path.startswith("tests/interop/"):
            return "tests/interop/"
        if path.startswith(
            ("tests/client/", "tests/framework/distributed_system/", "tests/framework/service/")
        ) and _OF_REAL_SYSTEMS.search(name):
            return "tests of client_systems"
        if path.startswith("tests/framework/stores/") and _OF_POSTGRES.search(nodeid):
            return "tests of PostgreSQL"
        return path if _has_module_fixtures(self.config.rootpath / path) else nodeid

    def _assign_work_unit(self, node: WorkerController) -> None:
        scope = self._next_scope(node.gateway.id)
        if scope is None:
            node.shutdown()
            return
        self.workqueue.move_to_end(scope, last=False)
        super()._assign_work_unit(node)

    def _next_scope(self, worker: str) -> str | None:
        """Choose the next tests of a worker's kind. The others help the background worker when they have none left."""
        in_background = worker == _BACKGROUND_WORKER
        of_its_kind = (scope for scope in self.workqueue if scope.startswith(_COMPUTING) == in_background)
        return next(of_its_kind, None if in_background else next(iter(self.workqueue), None))


class RepeatableScheduling(Scheduling):
    """All tests are dealt out at the start, so the tests that precede one in its process do not depend on timing."""

    @functools.cached_property
    def _owners(self) -> dict[str, str]:
        workers = {node.gateway.id for node in self.nodes}
        turns = itertools.cycle(sorted(workers - {_BACKGROUND_WORKER}))
        return {
            scope: _BACKGROUND_WORKER if _BACKGROUND_WORKER in workers and scope.startswith(_COMPUTING) else next(turns)
            for scope in self.workqueue
        }

    def _assign_work_unit(self, node: WorkerController) -> None:
        """Send a worker all its tests. One that replaces a crashed worker would not ask for more."""
        while not node.shutting_down:
            super()._assign_work_unit(node)

    def _next_scope(self, worker: str) -> str | None:
        """Choose the worker's next tests, or those of a worker that has crashed."""
        others = {node.gateway.id for node in self.nodes} - {worker}
        return next((scope for scope in self.workqueue if self._owners[scope] not in others), None)


@functools.cache
def _has_module_fixtures(path: Path) -> bool:
    return 'scope="module"' in path.read_text()
