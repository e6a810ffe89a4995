"""Ends the wait for an instance that is gone.

Its machine may stand still, or be cut off from the network, and then closes no connection. The cell removes its entry when
its session ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from synod.framework.shards import Directory

GONE_S: Final = 1.0
"""Time between two looks whether the instance that processes a request is still there."""


class InstanceMonitor:
    """Calls a function once an instance is gone. Belongs to the running event loop, and begins at once.

    Args:
        directory: of the service.
        name: of the instance.
        gone: called at most once.
    """

    __slots__ = ("_directory", "_gone", "_name", "_timer")

    def __init__(self, directory: Directory, name: str, gone: Callable[[], object]) -> None:
        self._directory = directory
        self._name = name
        self._gone = gone
        self._timer = asyncio.get_running_loop().call_later(GONE_S, self._check)

    def _check(self) -> None:
        if self._name in self._directory.instances:
            self._timer = asyncio.get_running_loop().call_later(GONE_S, self._check)
        else:
            self._gone()

    def stop(self) -> None:
        """End the watch: the request is over."""
        self._timer.cancel()
