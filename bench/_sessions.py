"""Thousands of idle sessions of the ZooKeeper protocol, which need little CPU in this process."""

import select
import socket
import ssl
import struct
import time
from collections.abc import Sequence
from types import TracebackType
from typing import Final, Self

from ._load import NUDGE_S, RECEIVE_BYTES, call
from ._zookeeper import CLOSE, PING, greeting, nudge

AT_ONCE: Final = 90
"""Connections that are opened at the same time.

ZooKeeper's listen backlog is 50 per server; further ones wait a second.
"""
PING_FRAME: Final = struct.pack(">iii", 8, -2, PING)
CLOSE_FRAME: Final = struct.pack(">iii", 8, 1, CLOSE)
TICK_S: Final = 0.005


class Sessions:
    """Many sessions; a context manager that closes them.

    Args:
        ports: that the sessions use in turn.
        count: the number of sessions.
        timeout_ms: the requested session timeout.
        tls: None for plaintext.
    """

    def __init__(self, ports: Sequence[int], count: int, timeout_ms: int, tls: ssl.SSLContext | None = None) -> None:
        self.sockets: list[socket.socket] = []
        self.timeout_ms = timeout_ms
        self._ports, self._tls = ports, tls
        self._pinged = 0
        self._poll = select.epoll()
        for first in range(0, count, AT_ONCE):
            fresh = []
            for index in range(first, min(first + AT_ONCE, count)):
                fresh.append(call(ports[index % len(ports)], tls))
                fresh[-1].sendall(greeting(timeout_ms))  # a server does not wait for the other handshakes
            self.sockets += fresh
            for sock in fresh:
                answer = sock.recv(64)
                if len(answer) < 40:
                    raise RuntimeError("the server gave no session")
                self.timeout_ms = struct.unpack_from(">i", answer, 8)[0]
        for sock in self.sockets:
            self._poll.register(sock.fileno(), select.EPOLLIN)
        self._by_fd = {sock.fileno(): sock for sock in self.sockets}

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for first in range(0, len(self.sockets), AT_ONCE):
            some = self.sockets[first : first + AT_ONCE]
            for sock in some:
                sock.sendall(CLOSE_FRAME)
            for sock in some:
                while self._receive(sock):
                    pass
        for sock in self.sockets:
            sock.close()
        self._poll.close()

    def _receive(self, sock: socket.socket) -> bytes:
        """Wait for what the server sends next. If that takes long, the server may have forgotten the request."""
        poll = select.poll()
        poll.register(sock.fileno(), select.POLLIN)
        if not poll.poll(1_000 * NUDGE_S):
            for port in self._ports:
                nudge(port, self._tls)
        return sock.recv(RECEIVE_BYTES)

    def idle(self, seconds: float) -> None:
        """Ping as idle clients do: three times in a session timeout, spread over time."""
        interval_s = self.timeout_ms / 3_000
        count = len(self.sockets)
        began = time.perf_counter()
        before = self._pinged
        while (elapsed := time.perf_counter() - began) < seconds:
            due = before + int(elapsed / interval_s * count)
            while self._pinged < due:
                self.sockets[self._pinged % count].sendall(PING_FRAME)
                self._pinged += 1
            self._take()
            time.sleep(TICK_S)  # sets the pace of the pings, at little cost

    def ping(self) -> None:
        """Send a ping from each session."""
        for sock in self.sockets:
            sock.sendall(PING_FRAME)
        self._take()

    def _take(self) -> None:
        for fd, _ in self._poll.poll(0):
            if not self._by_fd[fd].recv(RECEIVE_BYTES):
                raise RuntimeError("the server closed an idle session")
