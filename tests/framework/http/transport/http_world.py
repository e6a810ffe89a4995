"""Small HTTP instances on the test's own event loop. Each sends the exact bytes that the test chooses."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

from synod.framework.distributed_system._sender import _HttpCall


@dataclass
class Asked:
    """A request as it arrived."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes


Answer = Callable[[Asked], bytes | Awaitable[bytes] | AsyncIterator[bytes]]


@dataclass
class Instance:
    """One of them."""

    url: str
    answer: Answer
    seen: list[Asked] = field(default_factory=list)
    connections: int = 0
    """How many there were."""
    open: int = 0
    """How many there are."""
    requests_max: int = 1 << 30
    """Of one connection, which is closed when another request comes."""


def answer_of(status: int, body: bytes = b"", **headers: str) -> bytes:
    """A response as bytes; an underscore in a header's name stands for a dash."""
    lines = [f"HTTP/1.1 {status} X", f"content-length: {len(body)}"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode() + body


@contextlib.asynccontextmanager
async def instance_of(answer: Answer | bytes) -> AsyncIterator[Instance]:
    """Listen, and answer every request; an empty answer closes the connection."""
    serving: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving.add(asyncio.current_task())
        instance.connections += 1
        instance.open += 1
        left = instance.requests_max
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while True:
                if not left:
                    await reader.read(1)
                    break
                left -= 1
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
                headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
                method, path, _ = first.split()
                body = await reader.readexactly(int(headers.get("content-length", 0)))
                instance.seen.append(Asked(method, path, headers, body))
                said = answer if isinstance(answer, bytes) else answer(instance.seen[-1])
                if isinstance(said, AsyncIterator):
                    async for part in said:
                        writer.write(part)
                        await writer.drain()
                    continue
                said = said if isinstance(said, bytes) else await said
                if not said:
                    break
                writer.write(said)
                await writer.drain()
        instance.open -= 1
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    instance = Instance(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", answer)
    try:
        yield instance
    finally:
        server.close()
        for task in serving:
            task.cancel()
        await asyncio.gather(*serving, return_exceptions=True)


def manual_timeout(monkeypatch) -> Callable[[], None]:
    """Return a function that makes the latest request of a `DistributedSystem` time out.

    On a busy machine, a short timeout could expire before the request has come as far as the test needs.
    """
    limits, follow = [], _HttpCall.follow

    def note_and_follow(call, *arguments):
        limits.append(call.limit)
        return follow(call, *arguments)

    monkeypatch.setattr(_HttpCall, "follow", note_and_follow)
    return lambda: limits[-1].reschedule(0)
