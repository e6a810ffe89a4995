"""APScheduler 3 in several processes: each run of a job executes in only one of them.

from synod.apscheduler import Once

scheduler = AsyncIOScheduler(executors={"default": Once(AsyncIOExecutor())})
"""

lazy from ._once import SKIPPED, Once

__all__ = ["SKIPPED", "Once"]
