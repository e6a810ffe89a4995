"""Stops waiting for a response from an instance that is gone.

A frozen or partitioned machine closes no connections, so a request to it would hang. But the cell removes the
instance's entry when its session expires, and this module polls for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from synod.framework.shards import Directory

GONE_S: Final = 1.0
"""Interval between checks that the instance which handles a request is still listed."""


class InstanceMonitor:
    """Calls `gone` at most once, when the instance `name` has left the directory. It starts on creation."""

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
