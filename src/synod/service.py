"""Services, transports and `DistributedSystem`: the public import path of `synod.framework.service`."""

from synod.framework.service import *  # noqa: F403
from synod.framework.service import __all__ as __all__
