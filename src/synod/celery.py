"""The scheduler for Celery beat: the public import path of `synod.integrations.celery`."""

from synod.integrations.celery import *  # noqa: F403
from synod.integrations.celery import __all__ as __all__
