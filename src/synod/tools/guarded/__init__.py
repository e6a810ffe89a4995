"""Run a user's command under a lock or a claim, and stop it before another host could begin.

    _lock, _once, _cron     acquire the lock or the claim: `run_locked`, `run_once` and `run_cron`
    _command, _time_limit   run the command, and watch the lease and the time limit
    _guard                  a second process, which kills the command if this process cannot
    _signals, _terminal     let the command behave as it does under a shell

The three functions handle the signals of the process, report through their `warn` argument, and return an exit code.
"""

from typing import TYPE_CHECKING

from synod.tools.common import lazy_exports

if TYPE_CHECKING:
    from ._cron import run_cron
    from ._entry import Entry
    from ._job_log import report_job_log
    from ._job_names import name_of, shown, znode_of
    from ._lock import run_locked
    from ._once import run_once
    from ._time_limit import time_limit_of
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "_cron": ["run_cron"],
            "_entry": ["Entry"],
            "_job_log": ["report_job_log"],
            "_job_names": ["name_of", "shown", "znode_of"],
            "_lock": ["run_locked"],
            "_once": ["run_once"],
            "_time_limit": ["time_limit_of"],
        },
    )

__all__ = [
    "Entry",
    "name_of",
    "report_job_log",
    "run_cron",
    "run_locked",
    "run_once",
    "shown",
    "time_limit_of",
    "znode_of",
]
