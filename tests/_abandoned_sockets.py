"""Find the sockets that were still open when their event loop was closed.

Python warns about such a socket only when it collects it. A cache can delay that for thousands of tests, and the warning
then fails an unrelated test. So these sockets are never collected, and `conftest.py` checks each test when it ends.
"""

import asyncio
import contextlib
import os
import selectors
import socket
import stat
from asyncio.selector_events import _SelectorTransport

_kept: list[object] = []
"""What closed event loops have left open: transports, and the callbacks of other sockets. Each keeps its socket alive."""

_unreported: list[tuple[int, os.stat_result, object]] = []


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.transports: dict[int, _SelectorTransport] = {}
        """The open transports. The selector does not watch one that is paused, has read to the end, or never started."""

    def close(self) -> None:
        users = {key.fd: key.data for key in self.get_map().values()}
        for transport in self.transports.values():
            fd = transport.get_extra_info("socket").fileno()
            users[fd] = (transport, transport.get_protocol())
            if _is_of_mock_server(transport):
                _kept.append(users.pop(fd))
        for fd, user in users.items():
            with contextlib.suppress(OSError):  # its owner has closed it
                if stat.S_ISSOCK((status := os.fstat(fd)).st_mode):
                    _kept.append(user)
                    _unreported.append((fd, status, user))
        super().close()


def _is_of_mock_server(transport: _SelectorTransport) -> bool:
    """Whether a test's own server has accepted this connection: synod has no server with streams.

    A client can connect just as such a server closes. That is no fault, and the client's end is still checked.
    """
    return transport._server is not None and isinstance(transport.get_protocol(), asyncio.StreamReaderProtocol)


def watch_event_loops() -> None:
    """Watch each of asyncio's own event loops that is created from now on."""
    create = asyncio.SelectorEventLoop.__init__
    asyncio.SelectorEventLoop.__init__ = lambda loop, selector=None: create(loop, selector or _Selector())
    _track_transports()


def _track_transports() -> None:
    create, end = _SelectorTransport.__init__, _SelectorTransport._call_connection_lost

    def transports_of(loop):
        return getattr(getattr(loop, "_selector", None), "transports", {})

    def create_tracked(transport, loop, sock, *arguments):
        transports_of(loop)[sock.fileno()] = transport  # first, because the constructor fails if the server has closed
        create(transport, loop, sock, *arguments)

    def end_tracked(transport, error):
        transports_of(transport._loop).pop(transport._sock_fd, None)
        end(transport, error)

    _SelectorTransport.__init__, _SelectorTransport._call_connection_lost = create_tracked, end_tracked


def take_abandoned_sockets() -> list[str]:
    """Describe the sockets that were abandoned since the last call, and that are still open."""
    descriptions = []
    while _unreported:
        fd, status, user = _unreported.pop()
        with contextlib.suppress(OSError):  # its owner has closed it since
            if os.path.samestat(os.fstat(fd), status):
                with socket.socket(fileno=os.dup(fd)) as copy:
                    descriptions.append(f"{copy}, used by {user}")
    return descriptions


def count_watched() -> int:
    """Count the files that the running event loop watches, without its own wake-up socket."""
    return len(asyncio.get_running_loop()._selector.get_map()) - 1
