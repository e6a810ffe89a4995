"""Keeps a call from running into the leftovers of an earlier call that was canceled, and is still being undone."""

import asyncio
from collections.abc import Sequence

from synod.client._errors import Unavailable


class Cleanups:
    """The running tasks of `Cell.clean_up`, and the paths at which each one works."""

    def __init__(self) -> None:
        self._cleaning: dict[asyncio.Task[None], Sequence[str]] = {}

    def add(self, task: asyncio.Task[None], paths: Sequence[str]) -> None:
        """Track a task until it ends."""
        self._cleaning[task] = paths
        task.add_done_callback(self._cleaning.pop)

    async def wait(self, path: str, timeout: float | None) -> bool:  # noqa: ASYNC109 -- a timeout raises `Unavailable`
        """Wait for the cleanup of this client's earlier calls at a path. Return False if there was none.

        A leftover znode would block the caller's next attempt, which would mistake it for another client's znode or for
        its own.

        Raises:
            Unavailable: it took longer than the timeout.
        """
        tasks = [task for task, paths in self._cleaning.items() if path in paths and task is not asyncio.current_task()]
        if not tasks:
            return False
        _, late = await asyncio.wait(tasks, timeout=timeout)
        if late:
            raise Unavailable(
                f"{path}: timed out cleaning up after a cancelled call. Nothing was changed; it is safe to retry."
            )
        return True
