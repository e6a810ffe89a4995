"""Repeat the events of a month against real processes, and fail if memory, descriptors, threads, tasks, znodes, watches or disk keep growing.

It needs Linux and HAProxy. The exit code is 0 if nothing grows, 1 if something grows or a process has ended, and 2 if the test
could not run. To test a release, put its source in PYTHONPATH.
"""

import argparse
import contextlib
import json
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))  # for `bench`

from soak_deployment import Deployment, retry
from soak_events import run_round
from soak_growth import floors, grows

import synod
from synod.tools.proxy import find_haproxy

ROUNDS_MIN = 25
"""With fewer rounds, caches still fill after the warm-up. A short run or a busy machine continues until it has this many."""


def soak(deployment: Deployment, minutes: int, record: Path) -> int:
    """Run the rounds, and return the exit code."""
    deployment.start()
    samples = []
    with synod.BlockingCell(deployment.hosts) as cell, record.open("w", buffering=1) as lines:
        cell.create("/soak")
        began_s = time.monotonic()
        while len(samples) < ROUNDS_MIN or time.monotonic() - began_s < 60 * minutes:
            run_round(len(samples), deployment, cell)
            if dead := deployment.dead():
                deployment.print_logs()
                print("ended:", ", ".join(dead))
                return 1
            samples.append(retry(deployment.measure, 10))  # a file may be deleted while it is counted
            print(json.dumps(samples[-1]), file=lines)
            print(f"round {len(samples)}, after {(time.monotonic() - began_s) / 60:.1f} minutes", file=sys.stderr)
    return report(samples)


def report(samples: list[dict[str, dict[str, int]]]) -> int:
    """Print the last floor of each figure with its two rises, and return the exit code."""
    growing = []
    for process, figures in samples[0].items():
        columns = []
        for figure in figures:
            values = [sample[process][figure] for sample in samples]
            first, middle, last = floors(values)
            columns.append(f"{figure} {last} ({middle - first:+} {last - middle:+})")
            if grows(values, figure, process=process):
                growing.append(f"{figure} of {process}")
        print(f"{process:11}", ", ".join(columns))
    print("growing:", ", ".join(growing) or "nothing")
    return 1 if growing else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, required=True, help="a longer run finds a slower leak")
    parser.add_argument(
        "--record", type=Path, required=True, help="a file for the figures: a line of JSON for each round"
    )
    options = parser.parse_args()
    if sys.platform != "linux":
        parser.error("this needs Linux, because it reads /proc")
    try:
        find_haproxy()
    except synod.UserError as missing:
        parser.error(str(missing))
    options.record.parent.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    print(f"synod {synod.__version__}; the figures of each round go to {options.record}", file=sys.stderr)
    with (
        tempfile.TemporaryDirectory(prefix="synod-soak-") as directory,
        contextlib.closing(Deployment(Path(directory))) as deployment,
    ):
        try:
            return soak(deployment, options.minutes, options.record)
        except Exception as error:  # noqa: BLE001 -- exit code 1 is for a verdict
            deployment.print_logs()
            print(traceback.format_exc(), getattr(error, "output", None) or "", file=sys.stderr)
            return 2


if __name__ == "__main__":
    sys.exit(main())
