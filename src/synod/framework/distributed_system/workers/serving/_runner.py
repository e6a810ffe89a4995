"""Calls the user's function in a thread or a task, and turns its result or its exception into a frame."""

import asyncio
import functools
import inspect
import sys
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from typing import Any, Final, NamedTuple

from synod.framework._django_connections import DJANGO_DB_MODULE, with_fresh_connections
from synod.framework.distributed_system.nodes import is_async
from synod.framework.distributed_system.workers.common import (
    Failure,
    HandlerTypes,
    Invocation,
    Kind,
    NotPlain,
    Refused,
    encode_value,
)

_TEXT_CHARS_MAX: Final = 20_000
"""Of an exception's message, and of its traceback."""


class Ending(NamedTuple):
    """The last frame of an exchange, with the parts of its payload."""

    kind: Kind
    parts: list[bytes]


class HandlerRunner:
    """Runs a coroutine function in tasks, and any other handler in threads. `system` is the handler's second argument.

    Attributes:
        name: of the handler, without its module, which is `__main__` in some processes.
    """

    def __init__(self, handler: Callable[..., Any], system: object) -> None:
        self._handler, self._system = handler, system
        function = handler.func if isinstance(handler, functools.partial) else handler
        self.name: str = getattr(function, "__qualname__", type(function).__qualname__)
        self._types = HandlerTypes(handler, self.name)
        # The slots limit the threads. A limit here would block a nested request, which borrows a slot but needs a thread.
        self._threads = None if is_async(handler) else ThreadPoolExecutor(sys.maxsize, "synod-handler")

    def start(self, run: Invocation, value: memoryview) -> asyncio.Future[Ending]:
        """Start the handler.

        Raises:
            RuntimeError: the process is exiting, or may have no further thread. In the second case, the pool has already
                queued the run, and another thread may start it unless the caller uses `take_start`.
        """
        loop = asyncio.get_running_loop()
        invoke: Callable[..., Any] = self._in_task if self._threads is None else self._in_thread
        if DJANGO_DB_MODULE in sys.modules:  # in each request, because a handler may import Django itself
            invoke = with_fresh_connections(invoke)
        if self._threads is None:
            return loop.create_task(invoke(run, value), context=Context())
        return loop.run_in_executor(self._threads, Context().run, invoke, run, value)

    def close(self) -> None:
        """Let the threads end."""
        if self._threads is not None:
            self._threads.shutdown(wait=False)

    def _in_thread(self, run: Invocation, value: memoryview) -> Ending:
        if not run.take_start():
            return Ending(Kind.FAILED, [])
        try:
            with run.entered(None):
                return _result(self._handler(run.request(value, self._types), self._system), self._types)
        except Refused as refusal:
            return _refusal(refusal)
        except BaseException as error:  # noqa: BLE001 -- `sys.exit` in a handler must not stop the worker
            return _failure(error)

    async def _in_task(self, run: Invocation, value: memoryview) -> Ending:
        try:
            with run.entered(asyncio.current_task()):
                return _result(await self._handler(run.request(value, self._types), self._system), self._types)
        except Refused as refusal:
            return _refusal(refusal)
        except BaseException as error:  # noqa: BLE001 -- likewise
            return _failure(error)


def _result(value: object, types: HandlerTypes) -> Ending:
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("the handler returned a coroutine. Define it with `async def`, or await that coroutine in it.")
    try:
        return Ending(Kind.RESULT, encode_value(value, "the handler's result"))
    except NotPlain as not_plain:
        return Ending(Kind.RESULT, types.encode_converted(value, not_plain))


def _refusal(refusal: Refused) -> Ending:
    """A caller that does not know `is_refusal` shows this as the handler's `ValueError`."""
    message = str(refusal)[:_TEXT_CHARS_MAX]
    failure = Failure(["ValueError", "Exception", "BaseException"], message, f"ValueError: {message}", is_refusal=True)
    return Ending(Kind.FAILED, [failure.encode()])


def _failure(error: BaseException) -> Ending:
    """Describe an exception as text, because the caller may be unable to import or construct its class."""
    names = [base.__name__ for base in type(error).__mro__ if base is not object]
    try:
        described = traceback.TracebackException.from_exception(error)  # it survives a broken `__str__`
        del described.stack[:1]  # this module's own frame
        message, lines = str(described)[:_TEXT_CHARS_MAX], "".join(described.format())
    except Exception as obstacle:  # noqa: BLE001 -- reading an attribute of the exception can run the user's code
        message = f"<describing this exception raised {type(obstacle).__name__}>"
        lines = f"{names[0]}: {message}\n"
    if len(lines) > _TEXT_CHARS_MAX:  # the start has the frames, and the end has the last exception
        lines = f"{lines[: _TEXT_CHARS_MAX // 2]}\n...\n{lines[-_TEXT_CHARS_MAX // 2 :]}"
    return Ending(Kind.FAILED, [Failure(names, message, lines).encode()])
