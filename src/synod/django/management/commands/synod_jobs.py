"""`manage.py synod_jobs`."""

from synod.django._synod_jobs import SynodJobs as Command

__all__ = ["Command"]
