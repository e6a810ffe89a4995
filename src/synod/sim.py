"""The deterministic simulator: the public import path of `synod.tools.sim`."""

from synod.tools.sim import *  # noqa: F403
from synod.tools.sim import __all__ as __all__
