"""A scheduler for Celery beat: run beat on several hosts, and one of them sends the tasks.

    celery -A shop beat -S synod

Read `_scheduler.Scheduler`.
"""

lazy from ._scheduler import Scheduler

__all__ = ["Scheduler"]
