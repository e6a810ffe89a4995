"""Measure the CPU time that it takes to forward a small write to another instance: `python -m bench.forwarding`.

The instance that owns the key is a process of its own, with an internal port on loopback. This process forwards to it, with
eight callers at a time, and counts its own CPU time; the public server, which a write needs in any case, is left out. For
comparison the same request is sent with httpx2. The two take turns, and the best round counts, since other work on the
machine only adds time.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from collections.abc import Awaitable, Callable
from multiprocessing.connection import Connection
from typing import Final

import httpx2
import uvloop

from synod.framework.service.asgi._types import Message, Receive, Scope, Send
from synod.framework.service.owned_keys._internal_port import InternalPort
from synod.framework.service.peers._client import Peer, PeerClient
from synod.framework.service.peers._forward import forward

ROUNDS: Final = 5
REQUESTS: Final = 2_000
CALLERS: Final = 8
BODY: Final = b'{"stock": 12}'
HEADERS: Final = [
    (b"host", b"shop.example"),
    (b"user-agent", b"python-httpx/0.28"),
    (b"accept", b"*/*"),
    (b"accept-encoding", b"gzip, deflate"),
    (b"connection", b"keep-alive"),
    (b"content-type", b"application/json"),
    (b"content-length", b"%d" % len(BODY)),
]
SCOPE: Final[Scope] = {
    "type": "http",
    "method": "PUT",
    "path": "/items/5",
    "raw_path": b"/items/5",
    "query_string": b"",
    "scheme": "http",
    "client": ("10.0.0.1", 4567),
    "server": ("10.0.0.2", 8000),
    "root_path": "",
    "headers": HEADERS,
}


async def answer(_scope: Scope, receive: Receive, send: Send) -> None:
    """The application of the owner."""
    await receive()
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})


def own(pipe: Connection, encrypt: bool) -> None:
    """Serve until the pipe says otherwise."""

    async def serve() -> None:
        port = InternalPort(answer, encrypt=encrypt)
        await port.open()
        pipe.send(port.peer)
        await asyncio.to_thread(pipe.recv)
        await port.close(0)

    uvloop.run(serve())


async def cpu_us(one: Callable[[], Awaitable[None]]) -> float:
    """The CPU time of one request."""

    async def call(times: int) -> None:
        for _ in range(times):
            await one()

    await asyncio.gather(*(call(10) for _ in range(CALLERS)))
    began = time.process_time()
    await asyncio.gather(*(call(REQUESTS // CALLERS) for _ in range(CALLERS)))
    return (time.process_time() - began) / REQUESTS * 1e6


async def compare(peer: Peer) -> dict[str, float]:
    """The best round of each way."""
    exchange = PeerClient()

    async def receive() -> Message:
        return {"type": "http.request", "body": BODY, "more_body": False}

    async def send(message: Message) -> None:
        assert message.get("status", 200) == 200

    async def forwarded() -> None:
        await forward(exchange, peer, SCOPE, receive, send)

    headers = [*HEADERS, (b"synod-secret", peer.secret.encode())]
    async with httpx2.AsyncClient() as client:

        async def sent() -> None:
            got = await client.put(f"http://{peer.address}/items/5", headers=headers, content=BODY)
            assert got.status_code == 200

        ways = {"forwarded": forwarded} if peer.certificate else {"forwarded": forwarded, "httpx2": sent}
        best = dict.fromkeys(ways, float("inf"))
        for _ in range(ROUNDS):
            for name, way in ways.items():
                best[name] = min(best[name], await cpu_us(way))
    await exchange.aclose()
    return best


def main() -> None:
    """Print a line for each way."""
    for encrypt in (False, True):
        here, there = multiprocessing.Pipe()
        owner = multiprocessing.Process(target=own, args=(there, encrypt))
        owner.start()
        for name, took in uvloop.run(compare(here.recv())).items():
            print(f"{name + (' over TLS' if encrypt else ''):20}{took:6.0f} µs of CPU")
        here.send(None)
        owner.join()


if __name__ == "__main__":
    main()
