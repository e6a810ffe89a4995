"""Starts and stops the engine of an instance's views, and decides how long the instance waits for it.

A view must not cost the service its writes. So a starting instance waits for its views only while another instance
serves the keys, and views that never load keep it unready only for `LOAD_S`.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from synod.base import UserError
from synod.framework.service.routes import KeyTable
from synod.framework.state import Views, ViewSpec

LOAD_S: Final = 45.0
"""Maximum time for which loading delays an instance's start or readiness. `synod run` allows a start 60 s."""

_STEP_S: Final = 1.0
"""How often a waiting instance checks for other instances. The first instance waits this long at most."""


def check_view_keys(specs: Sequence[ViewSpec], table: KeyTable, service: str) -> None:
    """Raise `UserError` for a view that would stay empty, because the service has no such key."""
    if unknown := {spec.shape for spec in specs} - table.shapes():
        raise UserError(
            f"a view lists {min(unknown)}, which is not a key of the service {service}. Its keys are: "
            f"{', '.join(sorted(table.shapes()))}"
        )


class InstanceViews:
    """Runs an engine until `stop`."""

    def __init__(self, engine: Views) -> None:
        self.engine = engine
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + LOAD_S
        self._task = asyncio.create_task(engine.run(), context=contextvars.Context())  # it outlives a first query

    @property
    def is_loading(self) -> bool:
        """Whether a load balancer should prefer other instances."""
        return not self.engine.is_loaded.is_set() and self._loop.time() < self._deadline

    async def wait(self, has_others: Callable[[], Awaitable[bool]]) -> None:
        """Wait for the views before the instance takes keys, unless writes would wait too."""
        while self.is_loading:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.engine.is_loaded.wait(), _STEP_S)
            if self.is_loading and not await has_others():
                return

    async def stop(self) -> None:
        """End the engine."""
        self._task.cancel()
        await asyncio.wait([self._task])
