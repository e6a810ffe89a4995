"""The executor for APScheduler: the public import path of `synod.integrations.apscheduler`."""

from synod.integrations.apscheduler import *  # noqa: F403
from synod.integrations.apscheduler import __all__ as __all__
