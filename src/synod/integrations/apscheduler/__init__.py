"""APScheduler 3 in several copies of a program: each run of a job happens in one of them.

    from synod.integrations.apscheduler import Once

    scheduler = AsyncIOScheduler(executors={"default": Once(AsyncIOExecutor())})

Read `_once.Once`.
"""

from __future__ import annotations

from ._once import SKIPPED, Once

__all__ = ["SKIPPED", "Once"]
