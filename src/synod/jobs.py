"""Jobs that run in one of several processes: the public import path of `synod.framework.jobs`."""

from synod.framework.jobs import *  # noqa: F403
from synod.framework.jobs import __all__ as __all__
