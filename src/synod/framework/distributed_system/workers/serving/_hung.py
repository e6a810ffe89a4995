"""Logs where a handler is that seems to hang. A worker cannot end such a handler, so the log is all that an operator gets.

Each write is reported, because it blocks a key that the operator may have to free.

A read only occupies a slot, and some reads run for hours by design. So the worker learns how long the reads of each operation take,
and reports a read that takes much longer, or whose caller has given up. Reads that hang usually do so together, for one cause. So
they share a message, and an operation gets such a message only once in a while.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from synod.framework.distributed_system.workers.common import Invocation

_log = logging.getLogger("synod.service")

_HUNG_S: Final = 60.0

_USUAL_FACTOR: Final = 2
"""A read that a caller still waits for may take this many times as long as the longest earlier one."""

_QUIET_S: Final = 600.0
"""The shortest time between two messages about the reads of one operation."""


@dataclass(slots=True)
class _Watched:
    first_seen: float
    is_reported: bool = False


@dataclass(slots=True)
class _Reads:
    longest_s: float = 0.0  # of those that have ended while their caller waited
    quiet_until: float = -math.inf


class HungHandlers:
    """Watches the handlers of one worker. It only looks at them in `tick`, so a quick request costs nothing."""

    def __init__(self) -> None:
        self._watched: dict[Invocation, _Watched] = {}  # the oldest first
        self._reads: defaultdict[str | None, _Reads] = defaultdict(_Reads)  # by operation

    def tick(self, running: Collection[Invocation], now: float) -> None:
        """Report the handlers that have become overdue."""
        for run, watched in self._watched.items():
            if run.is_over and not run.is_abandoned and not run.head.is_write:
                reads = self._reads[run.operation]
                reads.longest_s = max(reads.longest_s, now - watched.first_seen)
        self._watched = {run: self._watched.get(run) or _Watched(now) for run in running}

        overdue_reads: defaultdict[str | None, list[Invocation]] = defaultdict(list)
        for run, watched in self._watched.items():
            age_s = now - watched.first_seen
            if watched.is_reported or age_s < _HUNG_S:
                continue
            if run.head.is_write:
                watched.is_reported = True
                _report_write(run)
            elif run.is_abandoned or age_s >= _USUAL_FACTOR * self._reads[run.operation].longest_s:
                overdue_reads[run.operation].append(run)
        for operation, runs in overdue_reads.items():
            if now >= self._reads[operation].quiet_until:
                self._reads[operation].quiet_until = now + _QUIET_S
                _report_reads(runs, age_s=now - self._watched[runs[0]].first_seen)
                for run in runs:
                    self._watched[run].is_reported = True


def _report_write(run: Invocation) -> None:
    assert run.head.key is not None
    if run.has_lost_lock():
        _log.warning(
            "the handler for %r has run for %g s, and has lost its lock. If it hangs, only a restart of this worker frees "
            "its slot. It is here:\n%s",
            run.head.key,
            _HUNG_S,
            run.stack().rstrip(),
        )
        return
    _log.warning(
        "the handler for %r has held its key for %g s, so other writes to the key wait. If it hangs, free the key "
        "with `synod locks --break %s`, which refuses its further writes. It is here:\n%s",
        run.head.key,
        _HUNG_S,
        run.locks.path_of(run.head.key),
        run.stack().rstrip(),
    )


def _report_reads(runs: list[Invocation], *, age_s: float) -> None:
    oldest = runs[0]
    _log.warning(
        "the handler of a read%s has run for %.0f s%s.%s If it hangs, only a restart of this worker frees its slot, so give "
        "whatever it waits for a timeout. It is here:\n%s",
        "" if oldest.operation is None else f" of the operation {oldest.operation!r}",
        age_s,
        ", and its caller has given up" if oldest.is_abandoned else "",
        f" {len(runs)} such reads are overdue." if len(runs) > 1 else "",
        oldest.stack().rstrip(),
    )
