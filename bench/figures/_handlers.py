"""A handler on three workers, beside Ray Serve, Dask and Celery. `bench.handlers` has the method."""

import os
import shutil
import sys
from functools import partial
from pathlib import Path

from bench.handlers._isolation import ROOT, run_isolated
from bench.handlers._scenarios import COST_S
from bench.handlers._subjects import OURS, SUBJECTS, Pool

from ._rounds import Effort, Result, require, take_turns


def compare(directory: Path, effort: Effort) -> Result:
    """Start each subject anew for each pool and round. A peer whose run fails gets a second one."""
    peers = Path(os.environ.get("BENCH_PEERS", ROOT / "build" / "peers")).absolute() / "bin" / "python"
    require(
        None if peers.exists() else f"Ray, Dask and Celery for {peers}, which `make figures` installs",
        None if shutil.which("redis-server") else "redis-server",
    )

    def run(subject: str, pool: Pool) -> dict[str, dict[str, float]]:
        python = Path(sys.executable) if subject == OURS else peers
        attempt = partial(run_isolated, subject, pool, python, directory, scale=effort.turn_s / COST_S)
        try:
            found = attempt()
        except RuntimeError as error:
            if subject == OURS:
                raise
            print(error, file=sys.stderr)  # Dask's client sometimes stays broken after the overload
            found = attempt()
        print(subject, found["figures"], file=sys.stderr)
        versions.update(found["versions"])
        return found["figures"]

    versions: dict[str, str] = {}
    turns = {}
    for pool in Pool:
        runs = take_turns({subject: partial(run, subject, pool) for subject in SUBJECTS}, effort.turns)
        turns |= {
            f"{scenario}: {subject}": [figures[scenario] for figures in runs[subject]]
            for scenario in runs[OURS][0]
            for subject in SUBJECTS
        }
    return Result(turns, versions)
