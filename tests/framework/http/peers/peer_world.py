"""Peers for tests of the traffic inside the cluster: real internal ports, and ones that send chosen bytes."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from synod.framework.http.peers._client import Peer, PeerClient
from synod.framework.http.serving._internal_port import InternalPort

SECRET = "a secret of the port"


@contextlib.asynccontextmanager
async def port_of(app, *, drain_s: float = 0.0, **options) -> AsyncIterator[InternalPort]:
    """An open internal port."""
    port = InternalPort(app, **{"secret": SECRET, **options})
    await port.open()
    try:
        yield port
    finally:
        await port.close(drain_s)


@contextlib.asynccontextmanager
async def exchange() -> AsyncIterator[PeerClient]:
    made = PeerClient()
    try:
        yield made
    finally:
        await made.aclose()


Script = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Scripted:
    """A peer that does with each connection what the test says, and closes it then."""

    def __init__(self, *scripts: Script) -> None:
        self.scripts = list(scripts)
        self.connections = 0
        self.heads: list[bytes] = []
        self.ended = asyncio.Event()
        """A connection has ended."""
        self.peer: Peer

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        script = self.scripts[min(self.connections, len(self.scripts) - 1)]
        self.connections += 1
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError):
            await script(reader, writer)
        self.ended.set()
        writer.close()

    async def head(self, reader: asyncio.StreamReader) -> bytes:
        """Read a request up to its body."""
        self.heads.append(await reader.readuntil(b"\r\n\r\n"))
        return self.heads[-1]


@contextlib.asynccontextmanager
async def scripted(*scripts: Script) -> AsyncIterator[Scripted]:
    """Listen on loopback; the nth connection gets the nth script, later ones the last."""
    peer = Scripted(*scripts)
    tasks: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.add(asyncio.current_task())
        await peer._serve(reader, writer)

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    peer.peer = Peer(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", None, SECRET)
    try:
        yield peer
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def says(answer: bytes) -> Script:
    """Read one request without a body, send these bytes, and close the connection."""

    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        await writer.drain()

    return script


async def respond(send, status: int = 200, body: bytes = b"", headers=()) -> None:
    """An application's whole answer."""
    length = (b"content-length", b"%d" % len(body))
    await send({"type": "http.response.start", "status": status, "headers": [length, *headers]})
    await send({"type": "http.response.body", "body": body})


async def body_of(receive) -> bytes:
    """All of a request's body."""
    parts = []
    while True:
        message = await receive()
        parts.append(message["body"])
        if not message.get("more_body", False):
            return b"".join(parts)


async def echo(scope, receive, send) -> None:
    """An application that answers with the request's body."""
    await respond(send, 200, await body_of(receive), [(b"x-path", scope["raw_path"])])


async def settled(count) -> int:
    """Wait until a number stays the same for many turns of the event loop, in which loopback delivers everything."""
    seen, same = count(), 0
    while same < 100:
        await asyncio.sleep(0)
        same = same + 1 if count() == seen else 0
        seen = count()
    return seen
