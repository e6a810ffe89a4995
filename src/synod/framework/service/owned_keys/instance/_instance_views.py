"""Starts and stops the engine of an instance's views, and decides how long the instance waits for it.

A view must not cost the service its writes. So a starting instance waits for its views only while another instance
serves the keys, and only for a limited time. Once it has started, its health check ignores the views.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from synod.base import UserError
from synod.framework.service.owned_keys.hosting import supervisor
from synod.framework.service.routes import KeyTable
from synod.framework.state.views import TableSpec, Views, ViewSpec

_log = logging.getLogger("synod.state")

LOAD_S: Final = 45.0
"""Maximum time for which loading delays a start under `synod run`, which does not count it toward `--start`."""

UNSUPERVISED_LOAD_S: Final = 10.0
"""The same under other servers, whose limits cannot be extended. Gunicorn allows a start 30 s, including the import."""

_STEP_S: Final = 1.0
"""How often a waiting instance checks for other instances. The first instance waits this long at most."""


def check_view_keys(specs: Sequence[ViewSpec], table: KeyTable, service: str) -> None:
    """Raise `UserError` for a view that would stay empty, because the service has no such key."""
    if unknown := {spec.shape for spec in specs if not isinstance(spec, TableSpec)} - table.shapes():
        raise UserError(
            f"a view lists {min(unknown)}, which is not a key of the service {service}. Its keys are: "
            f"{', '.join(sorted(table.shapes()))}"
        )


class InstanceViews:
    """Runs an engine until `stop`."""

    def __init__(self, engine: Views) -> None:
        self.engine = engine
        self._task = asyncio.create_task(engine.run(), context=contextvars.Context())  # it outlives a first query

    async def wait(self, has_others: Callable[[], Awaitable[bool]]) -> None:
        """Wait for the views before the instance takes keys, unless writes would wait too."""
        is_loaded, now = self.engine.is_loaded, asyncio.get_running_loop().time
        limit_s = LOAD_S if supervisor.is_there else UNSUPERVISED_LOAD_S
        deadline = now() + limit_s
        supervisor.tell("extend start", seconds=limit_s)
        while not is_loaded.is_set() and now() < deadline:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(is_loaded.wait(), _STEP_S)
            if not is_loaded.is_set() and not await has_others():
                break
        supervisor.tell("extend start", seconds=now() - deadline)  # gives back the time that was not needed
        if not is_loaded.is_set():
            _log.log(
                logging.INFO if now() < deadline else logging.WARNING,
                "this instance starts while its views are still loading. It serves writes, but lists may fail or be slow.",
            )

    async def stop(self) -> None:
        """End the engine."""
        self._task.cancel()
        await asyncio.wait([self._task])
