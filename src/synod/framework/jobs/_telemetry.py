"""The OpenTelemetry span and metrics of a job run: see docs/reference/metrics.md."""

import contextlib
from collections.abc import Iterator
from typing import Final

from synod.base import SECOND, LockLost, measure, span
from synod.client import Claim
from synod.client._internal import clock_here
from synod.formats.jobs import Schedule

COUNTED_MAX: Final = 1_000
"""Maximum number of ticks that are counted in one step: a schedule of seconds may have missed a week."""


@contextlib.contextmanager
def measured(job: str, run: Claim, now: float) -> Iterator[None]:
    """Measure a run, from its beginning to its end.

    Args:
        job: its name.
        run: the claim of its tick.
        now: the time in seconds since 1970.
    """
    measure("job.lateness", max(0.0, now - run.due.timestamp()), job=job)
    clock = clock_here()
    began = clock.monotonic()
    outcome = "interrupted"
    try:
        with span(
            f"job {job}",
            is_root=True,
            due=run.due.isoformat(),
            fencing_token=run.fencing_token,
            start=run.start,
        ) as told:
            try:
                yield
                outcome = "done"
            except LockLost:
                if run.is_valid:  # the function has lost another lock
                    outcome = "failed"
                raise
            except Exception:
                outcome = "failed"
                raise
            finally:
                told.set(outcome=outcome)
    finally:
        measure("job.duration", (clock.monotonic() - began) / SECOND, job=job, outcome=outcome)


def count(schedule: Schedule, first: float, due: float) -> int:
    """Count the ticks from one to the one before another, up to `COUNTED_MAX`."""
    found = 0
    while first < due and found < COUNTED_MAX:
        first = schedule.after(first)
        found += 1
    return found
