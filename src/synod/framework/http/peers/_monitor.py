"""Stops waiting for an instance that is gone, or that the others have replaced.

A frozen or partitioned machine closes no connections, so a request to it would hang. But the cell removes the
instance's entry when its session expires, and this module polls for that.

The other instances take over its keys seconds earlier. An instance that has a weight but no shard was *replaced* against its
will. If it `is_replaceable`, its locks are about to be broken, and it can then save nothing. So waiting for it gains little.
That is only a guess about time: whatever the caller does next must also be safe if the instance is alive.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from synod.framework.directory import Directory

GONE_S: Final = 1.0
"""Interval between checks that the instance which handles a request is still listed."""

REPLACED_S: Final = 0.1
"""The same interval while a takeover would end the wait."""


class InstanceMonitor:
    """Calls `gone` at most once, when the instance `name` has left the directory. It starts on creation.

    While `ends_at_takeover` returns True, it is enough that the instance has been replaced.
    """

    __slots__ = ("_directory", "_ends_at_takeover", "_gone", "_name", "_timer")

    def __init__(
        self, directory: Directory, name: str, gone: Callable[[], object], ends_at_takeover: Callable[[], bool]
    ) -> None:
        self._directory = directory
        self._name = name
        self._gone = gone
        entry = directory.instances.get(name)
        self._ends_at_takeover = ends_at_takeover if entry is not None and entry.is_replaceable else lambda: False
        self._wait(was_replaced=False)

    def _wait(self, *, was_replaced: bool) -> None:
        seconds = REPLACED_S if self._ends_at_takeover() else GONE_S
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check, was_replaced)

    def _check(self, was_replaced: bool) -> None:
        entry = self._directory.instances.get(self._name)
        # An instance that leaves in order has weight 0. Check twice, because the table may arrive before that weight.
        is_staying = entry is not None and entry.weight > 0
        is_replaced = is_staying and self._ends_at_takeover() and self._name not in self._directory.table.instances
        if entry is None or (was_replaced and is_replaced):
            self._gone()
        else:
            self._wait(was_replaced=is_replaced)

    def stop(self) -> None:
        """End the watch: the request is over."""
        self._timer.cancel()
