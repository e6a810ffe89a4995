"""Run a user's command under a lock or a claim, and stop it before another host could begin.

    _lock, _once, _cron     acquire the lock or the claim: `run_locked`, `run_once` and `run_cron`
    _command, _time_limit   run the command, and watch the lease and the time limit
    _guard                  a second process, which kills the command if this process cannot
    _signals, _terminal     let the command behave as it does under a shell

The three functions handle the signals of the process, report through their `warn` argument, and return an exit code.
"""

lazy from ._cron import run_cron
lazy from ._entry import Entry
lazy from ._job_log import report_job_log
lazy from ._job_names import name_of, shown, znode_of
lazy from ._lock import run_locked
lazy from ._once import run_once
lazy from ._time_limit import time_limit_of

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
