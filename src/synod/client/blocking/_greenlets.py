"""Keeps a background event loop to itself when gevent or eventlet has replaced threads with greenlets.

asyncio remembers one running loop for each real thread, which all greenlets share. They would all seem to run in synod's
loop, so Django would refuse their queries, and no second loop could start. Therefore asyncio's state is exchanged at each
switch into or out of the loop's greenlet. Hiding the loop only while it is idle would not be enough, because its callbacks
switch too, for example to write a log record.
"""

# ruff: noqa: SLF001 -- asyncio's hooks for other event loops and tasks begin with an underscore

import asyncio
import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from synod.runtime.libraries import PYTHON, require


class _Greenlet(Protocol):
    parent: _Greenlet | None


def threads_are_greenlets() -> bool:
    """Return whether gevent or eventlet has replaced Python's threads."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        return True
    return eventlet is not None and bool(eventlet.is_monkey_patched("thread"))


@contextlib.contextmanager
def own_asyncio_state() -> Iterator[None]:
    """Let the calling thread run an event loop that no other thread sees. This does nothing in a real thread."""
    greenlet = sys.modules.get("greenlet")
    if greenlet is None or greenlet.getcurrent().parent is None:
        yield
        return
    require(PYTHON, asyncio, "_get_running_loop", "_set_running_loop", "_enter_task", "_leave_task")
    tracer = greenlet.gettrace()
    if not isinstance(tracer, _Tracer):
        tracer = _Tracer(earlier=tracer)
        greenlet.settrace(tracer)
    with tracer.isolate(greenlet.getcurrent()):
        yield


class _ParkedState:
    """asyncio's state of the side that is not running: either one loop's greenlet, or all other greenlets."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Any] | None = None
        self._generator_hooks: tuple[Any, Any] = (None, None)

    def exchange(self) -> None:
        """Give this state to the real thread, and keep the state that the thread had."""
        loop, generator_hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        task = asyncio.current_task() if loop else None
        if task is not None:
            asyncio._leave_task(task.get_loop(), task)

        asyncio._set_running_loop(self._loop)
        sys.set_asyncgen_hooks(*self._generator_hooks)
        if self._task is not None:
            asyncio._enter_task(self._task.get_loop(), self._task)

        self._loop, self._task, self._generator_hooks = loop, task, generator_hooks


class _Tracer:
    """Is called at each switch between the greenlets of one real thread. `earlier` is the tracer that it replaces."""

    def __init__(self, earlier: Callable[..., object] | None) -> None:
        self._earlier = earlier
        self._parked: dict[_Greenlet, _ParkedState] = {}

    @contextlib.contextmanager
    def isolate(self, current: _Greenlet) -> Iterator[None]:
        """Give the current greenlet a state of its own during a block."""
        self._parked[current] = _ParkedState()
        self._parked[current].exchange()
        try:
            yield
        finally:
            self._parked.pop(current).exchange()

    def __call__(self, event: str, greenlets: tuple[_Greenlet, _Greenlet]) -> None:
        origin, target = greenlets
        self._exchange_for(origin)
        if self._earlier is not None:
            self._earlier(event, greenlets)
        self._exchange_for(target)

    def _exchange_for(self, greenlet: _Greenlet | None) -> None:
        """A child of the loop's greenlet belongs to the loop. SQLAlchemy runs asynchronous queries in such children."""
        while greenlet is not None:
            if greenlet in self._parked:
                self._parked[greenlet].exchange()
                return
            greenlet = greenlet.parent
