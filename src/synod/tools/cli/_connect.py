"""Run a command's work in a client session: explain a slow connection attempt early, and always close the session."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from synod.client import Cell, Unavailable, connect
from synod.client._internal import closing_at_revocation, parse_hosts

from ._interrupts import run
from ._output import print_error
from ._survey import CELL_OPTION_HINT, StatusCredentials, why_unavailable, why_waiting

NOTICE_S: Final = 0.5
"""Time after which a command that is still connecting tells the user why. A cell that serves answers much sooner."""

PROBE_S: Final = 0.4
"""Longest wait for the reason, so that the message appears within a second."""


def with_cell[T](hosts: str, timeout: float, work: Callable[[Cell], Awaitable[T]]) -> T:
    """Connect to a cell, and run a function with it.

    Args:
        hosts: of the cell.
        timeout: in seconds, for the connection and for each request.
        work: gets the connected cell.

    Raises:
        Unavailable: no replica serves; nothing was changed.
    """

    async def worked() -> T:
        cell = closing_at_revocation(connect(hosts, timeout=timeout))
        try:
            async with explain_delay(hosts, timeout):
                await cell.start()
            async with cell:
                return await work(cell)
        except Unavailable as failure:
            if (why := await why_unavailable(hosts)) is not None:
                raise Unavailable(why) from failure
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
        raise Unavailable(f"{str(failure).rstrip('.')}. {CELL_OPTION_HINT}") from failure
    finally:
        task.cancel()
        await asyncio.wait({task})


async def _explain_delay(hosts: str, timeout: float | None) -> None:  # noqa: ASYNC109 -- a limit
    if timeout is not None and timeout <= NOTICE_S + PROBE_S:
        return  # the error itself appears as early
    await asyncio.sleep(NOTICE_S)
    login = StatusCredentials.find(hosts)
    reasons = await asyncio.gather(*(why_waiting(address, PROBE_S, login) for address in parse_hosts(hosts)))
    for_how_long = "" if timeout is None else f" for {timeout:g} s"
    print_error(f"no replica of {hosts} is available yet ({', '.join(dict.fromkeys(reasons))}); retrying{for_how_long}")
