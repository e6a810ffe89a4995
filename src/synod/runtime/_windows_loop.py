"""The event loop of replicas, instances, their supervisor and synod's own threads on Windows.

The default loop of Windows cannot share a listening socket between processes, and still delivers connections and data after a
close. Creating one for another thread also keeps Ctrl-C from waking the program's own loop.

asyncio's selector loop has three other problems there, which this module solves: it crashes with more
than 512 sockets, Ctrl-C does not wake it, and it cannot start a subprocess.

Further sockets are polled in groups. A cap of 512 connections would turn callers away, and could not count the
sockets that the application opens itself.
"""

import asyncio
import select
import selectors
import sys
import time
from collections import defaultdict
from typing import Any, Final

from . import _windows_subprocess as relay

assert sys.platform == "win32"

SOCKETS_PER_CALL: Final = 512
"""FD_SETSIZE of the Python from python.org."""

_SIGNAL_DELAY_S: Final = 0.1
_POLL_S: Final = 0.002


class _Selector(selectors.SelectSelector):
    """Takes any number of sockets. It may return before its timeout, upon which an event loop just calls it again."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for events. If one call cannot take all sockets, poll them in groups."""
        timeout = _SIGNAL_DELAY_S if timeout is None else min(timeout, _SIGNAL_DELAY_S)
        registered = self.get_map()
        if len(registered) <= SOCKETS_PER_CALL:
            return super().select(timeout)
        keys = list(registered.values())
        events: defaultdict[int, int] = defaultdict(int)
        for first in range(0, len(keys), SOCKETS_PER_CALL):
            group = keys[first : first + SOCKETS_PER_CALL]
            readers = [key.fd for key in group if key.events & selectors.EVENT_READ]
            writers = [key.fd for key in group if key.events & selectors.EVENT_WRITE]
            readable, writable, refused = select.select(readers, writers, writers, 0)
            for fd in readable:
                events[fd] |= selectors.EVENT_READ
            for fd in writable + refused:
                events[fd] |= selectors.EVENT_WRITE
        if not events and timeout > 0:
            time.sleep(min(timeout, _POLL_S))
        return [(registered[fd], mask) for fd, mask in events.items()]


class ServerLoop(asyncio.SelectorEventLoop):
    """A selector loop whose subprocesses run on the default kind of loop, in another thread."""

    def __init__(self) -> None:
        super().__init__(_Selector())

    async def subprocess_exec(self, *arguments: Any, **options: Any) -> Any:  # noqa: ANN401 -- as asyncio has them
        """Start a program."""
        return await relay.start_subprocess(relay.subprocess_loop().subprocess_exec, *arguments, **options)

    async def subprocess_shell(self, *arguments: Any, **options: Any) -> Any:  # noqa: ANN401 -- as asyncio has them
        """Start a command in the shell."""
        return await relay.start_subprocess(relay.subprocess_loop().subprocess_shell, *arguments, **options)
