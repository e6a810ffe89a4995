"""Serve the public port while no instance can. Callers would otherwise wait without any response.

    an instance             a health check  any other request
    ----------------------  --------------  ---------------------------------------------------
    is starting (`hold`)    503             waits, and goes to the first instance that is ready
    cannot start (`start`)  503             503

Requests wait during a start because a proxy would pass a 503 on to its caller. While `CONNECTIONS_MAX` connections are open, further
ones wait in the kernel's queue.
"""

import asyncio
import contextlib
import re
import socket
from collections.abc import Callable, Mapping
from typing import Any, Final

from synod.framework.http.asgi import Problem
from synod.framework.service._internal import READY_PATH

from ._handover import CONNECTIONS_MAX

REQUEST_S: Final = 5.0
"""Maximum time for a caller to read the response and close its connection."""

STARTING: Final = "the application is starting"

_HEALTH_CHECK: Final = re.compile(rb"[A-Z]+ [^\s?]*%b[ ?]" % re.escape(READY_PATH.encode()))
"""The start of a health check's request. The supervisor does not know where the service is mounted."""


class UnavailableResponder:
    """Accepts the connections of the public port from `hold` or `start` until `stop`."""

    def __init__(self, listening: socket.socket) -> None:
        self.refused = 0
        """The number of requests that got 503, without health checks."""
        self._listening = listening
        self._is_accepting = False
        self._reason: str | None = None
        self._held: list[socket.socket] = []
        self._responses: set[asyncio.Task[None]] = set()

    def hold(self) -> None:
        """Respond to health checks, and keep the other connections for `hand_over`. The reason of `start` takes precedence."""
        self._is_accepting = True
        self._resume()

    def start(self, reason: str) -> None:
        """Respond to every request with this reason. Any caller can read it, so it must not quote the application."""
        self._reason = reason
        self.refuse_held(reason)
        self.hold()

    def stop(self) -> None:
        """Leave new connections to the instances."""
        if self._is_accepting:
            self._is_accepting, self._reason = False, None
            asyncio.get_running_loop().remove_reader(self._listening)

    def hand_over(self, send: Callable[[list[socket.socket]], bool]) -> None:
        """Stop, and pass the held connections to `send`, which returns whether an instance has taken them."""
        self.stop()
        if self._held and send(self._held):
            for connection in tuple(self._held):
                self._release(connection).close()
        self.refuse_held(STARTING)

    def refuse_held(self, reason: str) -> None:
        """Respond to the held connections with this reason."""
        for connection in tuple(self._held):
            self._refuse(self._release(connection), reason)

    def _resume(self) -> None:
        if self._is_accepting:
            asyncio.get_running_loop().add_reader(self._listening, self._accept)

    def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        if len(self._responses) + len(self._held) >= CONNECTIONS_MAX:
            loop.remove_reader(self._listening)
            return
        with contextlib.suppress(OSError):  # the caller has left, or an instance was faster
            connection = self._listening.accept()[0]
            connection.setblocking(False)
            if self._reason is not None:
                self._refuse(connection, self._reason)
            else:
                self._held.append(connection)
                loop.add_reader(connection, self._inspect, connection)

    def _inspect(self, connection: socket.socket) -> None:
        """Look at the first bytes of a held connection, and leave them unread for the instance."""
        asyncio.get_running_loop().remove_reader(connection)
        try:
            first_bytes = connection.recv(4096, socket.MSG_PEEK)
        except BlockingIOError:
            return
        except OSError:
            first_bytes = b""
        if not first_bytes:  # a TCP check
            self._release(connection).close()
            self._resume()
        elif _HEALTH_CHECK.match(first_bytes):
            self._refuse(self._release(connection), STARTING)

    def _release(self, connection: socket.socket) -> socket.socket:
        self._held.remove(connection)
        asyncio.get_running_loop().remove_reader(connection)
        return connection

    def _refuse(self, connection: socket.socket, reason: str) -> None:
        response = asyncio.create_task(self._respond(connection, reason))
        self._responses.add(response)
        response.add_done_callback(self._finished)

    def _finished(self, response: asyncio.Task[None]) -> None:
        self._responses.remove(response)
        self._resume()

    async def _respond(self, connection: socket.socket, reason: str) -> None:
        loop = asyncio.get_running_loop()

        async def send(message: Mapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                headers = b"".join(b"%s: %s\r\n" % pair for pair in message["headers"])
                head = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\n%s\r\n" % headers
                await loop.sock_sendall(connection, head)
            elif not first_bytes.startswith(b"HEAD"):
                await loop.sock_sendall(connection, message["body"])

        with connection, contextlib.suppress(OSError):
            async with asyncio.timeout(REQUEST_S):
                first_bytes = await loop.sock_recv(connection, 4096)
                if first_bytes and not _HEALTH_CHECK.match(first_bytes):
                    self.refused += 1
                await Problem(503, reason, retry_after_s=1).respond(send)
                connection.shutdown(socket.SHUT_WR)
                while await loop.sock_recv(connection, 1 << 16):  # closing with unread data would reset the connection
                    pass
