"""The parts of the measurement. Each runs in a process of its own and writes its own file, so a failure loses no other part."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import synod.wire
from bench import round_trips, tables
from bench._edge_costs import edge_costs
from bench._proc import disk
from bench._report import machine
from bench.handlers._scenarios import COST_S

from . import (
    _balancing,
    _cell,
    _failures,
    _handlers,
    _increments,
    _lists,
    _overload,
    _popular_key,
    _reads,
    _requests,
    _services,
    _single_calls,
    _transfers,
)
from ._results import store
from ._rounds import Effort, Result


def _edge(directory: Path, effort: Effort) -> Result:
    return Result(edge_costs(directory, turns=effort.turns, idle_s=effort.turn_s))


PARTS: Final = {
    "cell": (_cell.throughput, Effort(turns=7, turn_s=0.6, jvm_warm_s=60)),
    "leader": (_failures.leader, Effort(turns=5)),
    "lock": (_failures.lock_holder, Effort(turns=5)),
    "owners": (_failures.key_owners, Effort(turns=3)),
    "keyed": (_services.keyed_writes, Effort(turns=15, turn_s=0.09)),
    "state": (_services.stores, Effort(turns=7, turn_s=0.5, size=1_000)),
    "popular": (_popular_key.compare, Effort(turns=7, turn_s=0.7)),
    "transfers": (_transfers.compare, Effort(turns=5, turn_s=0.6, size=1_000)),
    "tables": (tables.compare, tables.FULL),
    "instances": (tables.compare_counts, tables.FULL),
    "roundtrips": (round_trips.compare, round_trips.FULL),
    "lists": (_lists.compare, Effort(turns=3, turn_s=0.6, size=200_000)),
    "timers": (_services.stored_calls, Effort(turns=3, turn_s=3, size=10_000)),
    "requests": (_requests.compare, Effort(turns=5, turn_s=0.4, jvm_warm_s=20)),
    "single": (_single_calls.compare, Effort(turns=7, turn_s=0.6, jvm_warm_s=30)),
    "reads": (_reads.compare, Effort(turns=5, turn_s=0.7, jvm_warm_s=30, size=1_000)),
    "increments": (_increments.compare, Effort(turns=5, turn_s=0.8, jvm_warm_s=30)),
    "handlers": (_handlers.compare, Effort(turns=3, turn_s=COST_S)),
    "balancing": (_balancing.compare, Effort(turns=5, turn_s=1.2)),
    "overload": (_overload.compare, Effort(turns=1, turn_s=10)),
    "edge": (_edge, Effort(turns=5, turn_s=20)),
    "join": (_services.joining, Effort(turns=1, size=10_000)),
    "memory": (_cell.memory, Effort(turns=1, size=100_000)),
}
ANY_BUILD: Final = {"transfers", "lists", "edge", "roundtrips"}
"""The parts whose table names the build, or does not depend on it. The others are published only for the compiled build."""
PART_S_MAX: Final = 1_500


def is_compiled() -> bool:
    return any(Path(synod.wire.__file__).parent.glob("*.so"))


def measure(part: str, *, results: Path, data: str, is_smoke: bool) -> None:
    """Measure a part in this process, and store its result."""
    run, effort = PARTS[part]
    if is_smoke:
        effort = Effort(turns=1, turn_s=0.6, jvm_warm_s=0.4, size=effort.size // 50, connections_max=3)
    with tempfile.TemporaryDirectory(prefix="synod-bench-", dir=data) as name:
        directory = Path(name)
        directory.chmod(0o711)  # PostgreSQL may run as another user
        conditions = {
            "machine": machine() | disk(directory),
            "effort": effort._asdict(),
            "is_smoke": is_smoke,
            "is_compiled": is_compiled(),
        }
        result = run(directory, effort)
    store(
        results / f"{part}.json", result._replace(versions={"synod": synod.__version__, **result.versions}), conditions
    )


def measure_isolated(part: str, flags: Sequence[str], data: str) -> bool:
    """Measure a part in a new process whose network has only loopback. Return whether it succeeded."""
    isolate = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command = [sys.executable, "-m", "bench.figures", "measure", part, "--here", f"--data={data}", *flags]
    environment = os.environ | {"TMPDIR": data, "PYTHONDONTWRITEBYTECODE": ""}  # an installed package has bytecode
    began = time.monotonic()
    with subprocess.Popen([*isolate, *command], env=environment, start_new_session=True) as process:
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(PART_S_MAX)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # a leftover server would slow the next part down
    outcome = "FAILED" if process.returncode else "done"
    print(f"== {part}: {outcome} after {time.monotonic() - began:.0f} s", file=sys.stderr)
    return not process.returncode
