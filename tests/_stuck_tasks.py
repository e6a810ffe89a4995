"""Say where each asyncio task waits when a test times out. The stacks of threads only show an idle event loop."""

import asyncio
import contextlib
import signal
from pathlib import Path


def add_tasks_to_timeout():
    """Wrap the signal handler that pytest-timeout has just installed."""
    time_out = signal.getsignal(signal.SIGALRM)

    def time_out_with_tasks(*arguments):
        try:
            time_out(*arguments)
        except BaseException as failure:
            with contextlib.suppress(RuntimeError):  # no event loop is running
                failure.add_note("\n".join(sorted({_describe(task) for task in asyncio.all_tasks()})))
            raise

    if callable(time_out):
        signal.signal(signal.SIGALRM, time_out_with_tasks)


def _describe(task):
    places, coroutine = [], task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        places.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
        coroutine = coroutine.cr_await
    return f"a {'canceled ' if task.cancelling() else ''}task waits at {' > '.join(places)}"
