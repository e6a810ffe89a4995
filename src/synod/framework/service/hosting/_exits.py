"""Makes `sys.exit` in a request fail only that request.

asyncio stops the whole event loop when `SystemExit` leaves any task. Frameworks run middleware, views and streams in tasks
of their own, so catching it around the application is not enough. A task factory therefore turns it into an ordinary
exception in every task that a request starts. Other tasks, such as those of a lifespan, can still end the process.

An eager task factory is left in place, and its tasks are not covered: anyio must be able to recognize that factory.
"""

# ruff: noqa: ANN401 -- what coroutines and task factories take and return

import asyncio
from collections.abc import Coroutine, Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from synod.framework.runs import CURRENT_RUN
from synod.runtime.contexts import uninherited

_IN_UNKEYED_REQUEST: Final = uninherited(ContextVar("synod_in_unkeyed_request", default=False))


def exit_as_error(error: BaseException) -> RuntimeError:
    """Return the exception to raise in place of a `SystemExit`."""
    return RuntimeError(f"the application raised {error!r}. That fails the request, and the instance keeps running.")


def contain_exits() -> None:
    """Install the task factory in the running event loop, on top of the application's own factory."""
    loop = asyncio.get_running_loop()
    try:
        factory: Any = loop.get_task_factory()
    except NotImplementedError:  # the simulator's loop
        return
    if type(factory) is not _TaskFactory and getattr(factory, "__module__", None) != "asyncio.tasks":
        loop.set_task_factory(_TaskFactory(factory))


def is_in_request() -> bool:
    """Return whether this code runs for a request."""
    return CURRENT_RUN.get() is not None or _IN_UNKEYED_REQUEST.get()


@contextmanager
def unkeyed_request() -> Iterator[None]:
    """Cover the tasks of a request that has no run."""
    contain_exits()
    before = _IN_UNKEYED_REQUEST.set(True)
    try:
        yield
    finally:
        _IN_UNKEYED_REQUEST.reset(before)


class _TaskFactory:
    def __init__(self, previous: Any) -> None:
        self._previous = previous

    def __call__(self, loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> Any:
        if is_in_request() and asyncio.iscoroutine(coro):
            coro = _WithoutExit(coro)
        if self._previous is None:
            return asyncio.Task(coro, loop=loop, **options)
        return self._previous(loop, coro, **options)


class _WithoutExit(Coroutine[Any, Any, Any], Generator[Any, Any, Any]):
    """A proxy, since an `async def` wrapper would hide the task's stack, and leak a coroutine that is canceled early."""

    def __init__(self, coroutine: Any) -> None:
        self._coroutine = coroutine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __await__(self) -> Generator[Any, Any, Any]:
        return self

    def send(self, value: Any) -> Any:
        try:
            return self._coroutine.send(value)
        except SystemExit as error:
            raise exit_as_error(error) from error

    def throw(self, *thrown: Any) -> Any:
        try:
            return self._coroutine.throw(*thrown)
        except SystemExit as error:
            raise exit_as_error(error) from error
        finally:
            del thrown  # its traceback has this frame

    def close(self) -> None:
        self._coroutine.close()
