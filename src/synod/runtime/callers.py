"""Whether the caller of an HTTP request has left, and how long it had waited.

A busy event loop reads a request, and the end of its connection, long after they have arrived. Linux knows both times.
On other systems, only what the loop has seen counts.
"""

import asyncio
import contextlib
import struct
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Final

from . import platform

CALLER_IN_SCOPE: Final = "synod.caller"
"""The `Caller` of a request that has arrived at one of synod's own servers."""

_TCP_INFO: Final = struct.Struct("B51xII")
"""`tcpi_state`, `tcpi_last_data_recv` and `tcpi_last_ack_recv` of `struct tcp_info`. The last two are ages in ms."""

_ESTABLISHED: Final = 1
_CLOSE: Final = 7
_CLOSE_WAIT: Final = 8


class Caller:
    """The other end of one connection.

    Args:
        transport: of the connection.
        is_uploading: returns whether a part of the latest request's body has yet to arrive.

    Attributes:
        has_left: whether it is known to have closed the connection.
        has_pipelined: whether it has ever sent a request before the previous response.
    """

    __slots__ = ("_left_at", "_silent_s", "_transport", "_watchers", "has_left", "has_pipelined", "is_uploading")

    def __init__(self, transport: asyncio.BaseTransport, is_uploading: Callable[[], bool]) -> None:
        self.is_uploading = is_uploading
        self.has_left = self.has_pipelined = False
        self._transport = transport
        self._left_at = 0.0
        self._silent_s: float | None = None  # between its last data and its FIN or reset
        self._watchers: list[Callable[[], None]] = []

    def __deepcopy__(self, _memo: object) -> Caller:
        """Middleware may copy a scope."""
        return self

    def __reduce__(self) -> tuple[type, tuple[()]]:
        """A pickled scope has None instead."""
        return type(None), ()

    def ask_kernel(self) -> None:
        """Find out whether the caller has left, even if the event loop has not read that yet."""
        if self.has_left or (info := platform.tcp_info(self._transport, _TCP_INFO.size)) is None:
            return
        state, data_age_ms, ack_age_ms = _TCP_INFO.unpack(info)
        if state == _CLOSE_WAIT:
            self._silent_s = max(0, data_age_ms - ack_age_ms) / 1000
        elif state == _CLOSE:
            # HAProxy resets the connection when an HTTPS caller leaves. Linux keeps no time for a reset, so assume the
            # latest. With the earliest, every abandoned write would still run, and an overload would never end.
            self._silent_s = data_age_ms / 1000
        if state != _ESTABLISHED:
            self.note_left()

    def note_left(self) -> None:
        """Note that the connection has ended."""
        if not self.has_left:
            self.has_left, self._left_at = True, monotonic()
            for watcher in self._watchers:
                watcher()

    def waited_s(self, arrived_at: float) -> float | None:
        """Return how long the caller had waited for a request, which was read at that monotonic time. None if it still waits."""
        if not self.has_left:
            return None
        return max(0.0, self._left_at - arrived_at) if self._silent_s is None else self._silent_s

    @property
    def is_watched(self) -> bool:
        """Whether a request is inside `watched`."""
        return bool(self._watchers)

    @contextlib.contextmanager
    def watched(self, watcher: Callable[[], None]) -> Iterator[None]:
        """Call a function if the caller has left, or leaves during the block."""
        if self.has_left:
            watcher()
        self._watchers.append(watcher)
        try:
            yield
        finally:
            self._watchers.remove(watcher)
