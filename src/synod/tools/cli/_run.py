"""Run a command's work with a cell: report early when no replica answers, and always close the session."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final, TypeVar

from synod._platform import add_signal_handler, signals
from synod.client import Cell, Unavailable, connect, parse_hosts

from ._output import print_error
from ._survey import NAME_OTHERS, Login, is_read_only, why_waiting

T = TypeVar("T")

NOTICE_S: Final = 0.5
"""Time after which a command that is still connecting tells the user why. A cell that serves answers much sooner."""

PROBE_S: Final = 0.4
"""Longest wait for the reason, so that the message appears within a second."""

SIGNAL_AGAIN_S: Final = 0.05
"""Time in seconds after which a signal is repeated whose exception was dropped: the finalizer has ended by then."""

SIGNAL_DELAY_S_MAX: Final = 0.5
"""Maximum time in seconds for which a blocking call delays the handler of a signal. A person at a terminal waits that long."""


def run(work: Coroutine[Any, Any, T]) -> T:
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
        return await work

    try:
        return asyncio.run(main())
    except asyncio.CancelledError:
        if told:
            raise SystemExit(128 + told[0]) from None
        raise
    finally:
        for number, handler in before.items():  # asyncio has reset them, and the caller may have files to clean up
            signal.signal(number, handler)


def not_ignored(*numbers: signal.Signals) -> list[signal.Signals]:
    """Return the signals that this process does not ignore; `nohup` and a shell's `&` make it ignore some."""
    return [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]


@contextlib.contextmanager
def raise_on_signals() -> Iterator[None]:
    """Let SIGTERM and SIGHUP raise an exception in the body, as Ctrl-C does, so that it can clean up its files.

    Raises:
        SystemExit: one of these signals arrived; the code is 128 plus its number.
    """

    def end(number: int, _frame: object) -> None:
        raise SystemExit(128 + number)

    def repeat(ignored: sys.UnraisableHookArgs) -> None:
        """Send a signal again whose handler has run in a finalizer, where Python drops exceptions."""
        error = ignored.exc_value
        if isinstance(error, KeyboardInterrupt):
            number: int = signal.SIGINT
        elif isinstance(error, SystemExit) and isinstance(error.code, int) and error.code - 128 in before:
            number = error.code - 128
        else:
            report(ignored)
            return
        again = threading.Timer(SIGNAL_AGAIN_S, signal.pthread_kill, (threading.get_ident(), number))
        again.daemon = True
        again.start()

    before = {number: signal.signal(number, end) for number in not_ignored(signal.SIGTERM, signal.SIGHUP)}
    report, sys.unraisablehook = sys.unraisablehook, repeat
    try:
        with _waking_up():
            yield
    finally:
        sys.unraisablehook = report
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def _waking_up() -> Iterator[None]:
    """Interrupt the blocking calls of the body again and again; Python runs pending handlers, and repeats the call.

    A signal that arrives just before a call blocks does not interrupt it, so its handler would wait for the call's end.
    """
    handler = signal.signal(signal.SIGALRM, lambda *_: None)
    timer = signal.setitimer(signal.ITIMER_REAL, SIGNAL_DELAY_S_MAX, SIGNAL_DELAY_S_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, *timer)
        signal.signal(signal.SIGALRM, handler)


def with_cell(hosts: str, timeout: float, work: Callable[[Cell], Awaitable[T]]) -> T:
    """Connect to a cell, and run a function with it.

    Args:
        hosts: of the cell.
        timeout: in seconds, for the connection and for each request.
        work: gets the connected cell.

    Raises:
        Unavailable: no replica serves; nothing was changed.
    """

    async def worked() -> T:
        cell = connect(hosts, timeout=timeout)
        try:
            async with explain_delay(hosts, timeout):
                await cell.start()
            async with cell:
                return await work(cell)
        except Unavailable as failure:
            if await is_read_only(hosts):
                raise Unavailable(
                    "the disks of a majority of the replicas are full, so the cell is read-only and accepts no new clients; "
                    "nothing was changed: free some space, see `synod status`"
                ) from failure
            raise

    return run(worked())


@contextlib.asynccontextmanager
async def explain_delay(hosts: str, timeout: float | None) -> AsyncIterator[None]:  # noqa: ASYNC109 -- a limit
    """While the body connects, tell the user on stderr what is wrong if it takes long.

    Raises:
        Unavailable: from the body, with a hint about `--cell`.
    """
    task = asyncio.create_task(_explain_delay(hosts, timeout))
    try:
        yield
    except Unavailable as failure:
        raise Unavailable(f"{failure} {NAME_OTHERS}") from failure
    finally:
        task.cancel()
        await asyncio.wait({task})


async def _explain_delay(hosts: str, timeout: float | None) -> None:  # noqa: ASYNC109 -- a limit
    if timeout is not None and timeout <= NOTICE_S + PROBE_S:
        return  # the error itself appears as early
    await asyncio.sleep(NOTICE_S)
    login = Login.find(hosts)
    reasons = await asyncio.gather(*(why_waiting(address, PROBE_S, login) for address in parse_hosts(hosts)))
    for_how_long = "" if timeout is None else f" for {timeout:g} s"
    print_error(f"no replica of {hosts} serves yet ({', '.join(dict.fromkeys(reasons))}); trying again{for_how_long}")
