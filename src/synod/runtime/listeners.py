"""The connections of a listener that have not reached their protocol yet."""

import asyncio
from collections.abc import Iterable
from typing import Final

from . import platform

_ACCEPT_TURNS: Final = 3
"""Iterations of asyncio's event loop from accepting a connection until its protocol knows of it."""


async def finish_accepting(listeners: Iterable[asyncio.Server]) -> None:
    """Wait until each accepted connection has reached its protocol. Close the listeners right afterward.

    If a listener closes just after it has accepted a connection, asyncio neither serves nor closes that connection, and
    the caller waits until the garbage collector finds it. This applies to the selector loop, and not to uvloop.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, asyncio.SelectorEventLoop):
        return
    for listener in listeners:
        for sock in listener.sockets:
            loop.remove_reader(sock.fileno())
    for _ in range(_ACCEPT_TURNS):
        await asyncio.sleep(0)


def has_backlog(listeners: Iterable[asyncio.Server]) -> bool:
    """Return whether connections wait to be accepted."""
    return platform.can_accept(sock.fileno() for listener in listeners for sock in listener.sockets or ())
