"""Treat SIGTERM and SIGHUP like Ctrl-C, so that an interrupted command closes its session."""

import asyncio
import signal
from collections.abc import Coroutine
from functools import partial
from typing import Any

from synod.runtime.platform import add_signal_handler, signals
from synod.tools.common import not_ignored


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine; SIGTERM and SIGHUP cancel it as Ctrl-C does, so that it releases its locks and session.

    Raises:
        SystemExit: one of these signals arrived; the code is 128 plus its number.
    """
    told: list[int] = []
    numbers = not_ignored(*signals("SIGTERM", "SIGHUP"))
    before = {number: signal.getsignal(number) for number in numbers}

    async def main() -> T:
        task = asyncio.current_task()
        assert task is not None

        def end(number: int) -> None:
            told.append(number)
            task.cancel()

        for number in numbers:
            add_signal_handler(asyncio.get_running_loop(), number, partial(end, number))
        try:
            return await work
        finally:
            signal.set_wakeup_fd(-1)  # asyncio closes that socket first, so a signal in between would print an error

    try:
        return asyncio.run(main())
    except asyncio.CancelledError:
        if told:
            raise SystemExit(128 + told[0]) from None
        raise
    finally:
        for number, handler in before.items():  # asyncio has reset them, and the caller may have files to clean up
            signal.signal(number, handler)
