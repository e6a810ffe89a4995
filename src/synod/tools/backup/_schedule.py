"""Take backups at an interval.

The first backup is taken immediately. If a backup fails, the reason is printed, and it is retried within a minute.
"""

import itertools
import signal
import time
from collections.abc import Callable
from typing import Final

from synod.base import SynodError, UserError
from synod.tools.common import Report

RETRY_S: Final = 60.0
"""Longest pause after a scheduled backup has failed: a short outage must not cost a daily backup."""


def repeat(every: float, take: Callable[[], None], warn: Report) -> None:
    """Take a backup now and at each interval, until SIGTERM. A failed backup is reported and retried.

    Raises:
        UserError: the first backup shows a mistake in the setup.
    """
    try:
        for attempt in itertools.count():
            due = time.monotonic() + every
            try:
                take()
            except (SynodError, OSError) as failure:
                if attempt == 0 and isinstance(failure, UserError):
                    raise
                pause = min(every, RETRY_S)
                warn(f"{str(failure).rstrip('.')}. The next attempt is in {pause:g} s.")
                due = time.monotonic() + pause
            time.sleep(max(due - time.monotonic(), 0))  # until the next backup is due
    except SystemExit as stopped:
        if stopped.code != 128 + signal.SIGTERM:  # that is how a supervisor stops a service, and no failure
            raise
