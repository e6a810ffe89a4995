"""Load-balancing policies and health checks: the public import path of `synod.framework.balance`."""

from synod.framework.balance import *  # noqa: F403
from synod.framework.balance import __all__ as __all__
