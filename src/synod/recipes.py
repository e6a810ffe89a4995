"""Shared locks, barriers, queues, counters and caches: the public import path of `synod.client.recipes`."""

from synod.client.recipes import *  # noqa: F403
from synod.client.recipes import __all__ as __all__
