"""A process-wide hook that lets a run close the generators of its streamed response before it releases the key.

When a stream is aborted, frameworks leave its generator suspended at a `yield`, and the garbage collector closes it
later. Its `finally` block would then run concurrently with the key's next run, in the context of an unrelated request.

The hook is installed with `sys.set_asyncgen_hooks` in each thread that runs writes, and inspects the calling frame. It
records only generators that a framework iterates over. Others may be meant to outlive the request, such as the
generator of a connection that the request opened for the whole process.

Start with `FirstIterationHook`, then `close_streams`.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncGenerator, Callable
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

from synod.framework.runs import CURRENT_RUN

type _Stream = AsyncGeneratorType[Any, Any] | GeneratorType[Any, Any, Any]

CLOSE_S: Final = 5.0
"""Maximum time that a running `finally` gets after its run is cancelled. It may be saving the streamed data."""

_FRAMEWORKS: Final = ("starlette.", "fastapi.", "sse_starlette.", "litestar.", "django.")

_log = logging.getLogger("synod.service.requests")


class FirstIterationHook:
    """The hook that Python calls when an asynchronous generator is first iterated [PEP 525].

    Args:
        hook: the event loop's hook, which is called too.
    """

    def __init__(self, hook: Callable[[AsyncGenerator[Any, Any]], None] | None) -> None:
        self._hook = hook

    def __call__(self, generator: AsyncGenerator[Any, Any]) -> None:
        if self._hook is not None:
            self._hook(generator)
        run = CURRENT_RUN.get()
        if run is None or run.streams is None or not isinstance(generator, AsyncGeneratorType):
            return
        if sys._getframe(1).f_globals.get("__name__", "").startswith(_FRAMEWORKS):  # noqa: SLF001 -- a documented function
            run.streams.append(generator)
            frame = generator.ag_frame
            if frame is not None and frame.f_globals.get("__name__", "").startswith("starlette."):
                # Starlette's wrapper, `iterate_in_threadpool`, does not close the plain generator that it was given.
                run.streams.extend([one for one in frame.f_locals.values() if isinstance(one, GeneratorType)])


def install_generator_hook() -> None:
    """Install the hook. Every write checks whether it is there, because an event loop resets the hook whenever it starts."""
    sys.set_asyncgen_hooks(firstiter=FirstIterationHook(sys.get_asyncgen_hooks().firstiter))


async def close_streams(streams: list[_Stream]) -> None:
    """Close the generators of a run that were left at a `yield`. After a cancellation of the run they get `CLOSE_S` more."""
    if not any(map(is_unfinished, streams)):
        return
    closing = asyncio.create_task(_close(streams))
    try:
        await asyncio.shield(closing)
    except asyncio.CancelledError:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(closing, CLOSE_S)
        raise


def is_unfinished(stream: _Stream) -> bool:
    """Whether a generator was left at a `yield`."""
    if isinstance(stream, GeneratorType):
        return stream.gi_suspended
    return stream.ag_frame is not None and not stream.ag_running


async def _close(streams: list[_Stream]) -> None:
    for stream in filter(is_unfinished, streams):  # the outermost first, which may close the others
        try:
            await (asyncio.to_thread(stream.close) if isinstance(stream, GeneratorType) else stream.aclose())
        except Exception:  # noqa: BLE001 -- any error of the application
            _log.exception(
                "the generator %s of a streamed response raised an exception while it was being closed",
                stream.__qualname__,
            )
