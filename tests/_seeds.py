"""Runs the seeds of a simulated world by hand: `cd tests; python -m jobs.jobs_world 0 500`."""

import sys
from collections.abc import Callable

from synod.sim import Outcome


def run_by_hand(run: Callable[[int], Outcome]) -> int:
    """Run the seeds from the first argument of the command up to the second, and print those that fail."""
    first, last = map(int, sys.argv[1:])
    wrong = 0
    for seed in range(first, last):
        outcome = run(seed)
        if outcome.violation is not None:
            wrong += 1
            print(f"{seed}: {outcome.violation}", flush=True)
    print(f"{wrong} went wrong")
    return bool(wrong)
