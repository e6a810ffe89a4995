"""Makes the background tasks of a pipelined write wait until its state is saved. ASGI and WSGI have no hook for them."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from synod.framework.shards import current_gate
from synod.system.libraries import require, unsupported


def gate_background_tasks() -> None:
    """Patch the frameworks that the application has imported, once for the whole process."""
    for name in ("starlette.background", "litestar.background_tasks"):
        if (module := sys.modules.get(name)) is not None:
            require(name.partition(".")[0], module, "BackgroundTask", "BackgroundTasks")
            _gate_task(module.BackgroundTask)
            _gate_task(module.BackgroundTasks)
    if (module := sys.modules.get("werkzeug.wrappers")) is not None:
        _gate_call_on_close(module.Response)


@functools.cache
def _gate_task(kind: Any) -> None:  # noqa: ANN401 -- a class of a framework
    if "__call__" not in dir(kind):  # `hasattr` would find that of `type`
        raise unsupported(kind.__module__.partition(".")[0], f"{kind.__name__}.__call__")
    call = kind.__call__

    @functools.wraps(call)
    async def gated(self: object) -> None:
        if getattr(self, "tasks", True) and (gate := current_gate()) is not None:
            await gate.confirm()
        await call(self)

    kind.__call__ = gated


@functools.cache
def _gate_call_on_close(kind: Any) -> None:  # noqa: ANN401 -- a class of a framework
    register = kind.call_on_close

    @functools.wraps(register)
    def gated(self: object, func: Callable[[], object]) -> object:
        if (gate := current_gate()) is not None:
            gate.hold_key()
        return register(self, func)

    kind.call_on_close = gated
