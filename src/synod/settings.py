"""Dynamic configuration: the public import path of `synod.framework.settings`."""

from synod.framework.settings import *  # noqa: F403
from synod.framework.settings import __all__ as __all__
