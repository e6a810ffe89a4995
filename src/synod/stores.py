"""Fenced database transactions: the public import path of `synod.framework.stores`."""

from synod.framework.stores import *  # noqa: F403
from synod.framework.stores import __all__ as __all__
