"""Two TLS layers that are connected in memory, without sockets."""

import asyncio
import ssl
from collections.abc import Callable
from pathlib import Path

from _certificates import replica_files
from _tls import client_context, user_files
from synod.certs import load
from synod.server._tls import TlsConnection


class Socket:
    """A transport that keeps the written bytes until the test takes them."""

    def __init__(self) -> None:
        self.written = bytearray()
        self.taken = 0
        self.closed = ""
        self.reads = True

    def write(self, data: bytes) -> None:
        self.written += data

    def take(self) -> bytes:
        taken = bytes(self.written[self.taken :])
        self.taken = len(self.written)
        return taken

    def get_write_buffer_size(self) -> int:
        return len(self.written) - self.taken

    def get_extra_info(self, name: str, default: object = None) -> object:
        return default

    def is_closing(self) -> bool:
        return bool(self.closed)

    def close(self) -> None:
        self.closed = self.closed or "close"

    def abort(self) -> None:
        self.closed = "abort"

    def pause_reading(self) -> None:
        self.reads = False

    def resume_reading(self) -> None:
        self.reads = True


class Above:
    """The connection that uses the layer."""

    def __init__(self) -> None:
        self.transport: TlsConnection | None = None
        self.data = bytearray()
        self.ended = self.lost = False

    def data_received(self, data: bytes) -> None:
        self.data += data

    def eof_received(self) -> bool:
        self.ended = True
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True


Work = Callable[[], None]


def at_once(work: Work) -> None:
    """Run a step at once instead of in a thread."""
    work()


class Pair:
    """A client, and the server's side of its connection."""

    def __init__(
        self, directory: Path, in_turn: Callable[[Work], None], version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
    ) -> None:
        context = client_context(user_files(directory))
        context.maximum_version = version
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.client = context.wrap_bio(self.incoming, self.outgoing, server_hostname="localhost")
        self.socket, self.above = Socket(), Above()
        self.failures: list[Exception] = []
        self.server = TlsConnection(
            self.above,
            load(replica_files(directory)).server,
            in_turn,
            is_server=True,
            timeout_s=10.0,
            opened=lambda tls: None,
            failed=self.failures.append,
        )
        self.server.connection_made(self.socket)

    async def pass_on(self, size: int = 1 << 20) -> None:
        """Pass the written bytes to the other side, in parts of `size` bytes towards the server."""
        data = self.outgoing.read()
        for at in range(0, len(data), size):
            self.server.data_received(data[at : at + size])
            await asyncio.sleep(0)
        self.incoming.write(self.socket.take())

    async def greet(self, size: int = 1 << 20) -> None:
        while True:
            try:
                self.client.do_handshake()
            except ssl.SSLWantReadError:
                await self.pass_on(size)
            else:
                return

    def read(self) -> bytes:
        """All data that the client has received; ends with a question mark if the server has not sent a TLS close."""
        found = b""
        try:
            while part := self.client.read(1 << 16):
                found += part
        except ssl.SSLWantReadError:
            return found + b"?"
        return found
