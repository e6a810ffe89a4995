"""Find the sockets that were still open when their event loop was closed.

Python warns about such a socket only when it collects it. A cache can delay that for thousands of tests, and the warning
then fails an unrelated test. So these sockets are never collected, and `conftest.py` checks each test when it ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import selectors
import socket
import stat

_kept: list[selectors.SelectorKey] = []
"""What closed event loops were still watching. A key keeps its transport or listening socket alive."""

_unreported: list[tuple[selectors.SelectorKey, os.stat_result]] = []


class _Selector(selectors.DefaultSelector):
    def close(self) -> None:
        for key in self.get_map().values():
            with contextlib.suppress(OSError):  # its owner has closed it
                if stat.S_ISSOCK((status := os.fstat(key.fd)).st_mode):
                    _kept.append(key)
                    _unreported.append((key, status))
        super().close()


def watch_event_loops() -> None:
    """Watch each of asyncio's own event loops that is created from now on."""
    create = asyncio.SelectorEventLoop.__init__
    asyncio.SelectorEventLoop.__init__ = lambda loop, selector=None: create(loop, selector or _Selector())


def take_abandoned_sockets() -> list[str]:
    """Describe the sockets that were abandoned since the last call, and that are still open."""
    descriptions = []
    while _unreported:
        key, status = _unreported.pop()
        with contextlib.suppress(OSError):  # its owner has closed it since
            if os.path.samestat(os.fstat(key.fd), status):
                with socket.socket(fileno=os.dup(key.fd)) as copy:
                    descriptions.append(f"{copy}, watched by {key.data}")
    return descriptions


def count_watched() -> int:
    """Count the files that the running event loop watches, without its own wake-up socket."""
    return len(asyncio.get_running_loop()._selector.get_map()) - 1
