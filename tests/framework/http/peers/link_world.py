"""Both ends of a link in one event loop, with a connection in memory and a clock that only the test advances.

`Sender` is the forwarding instance, and also works with real internal ports.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from framework.http.peers.peer_world import SECRET
from synod.formats.services import Instance
from synod.framework.http.asgi import Problem, Upload
from synod.framework.http.peers import LINK_VERSION, Broken, Links, LinkServer, PeerClient, PortSecret, _link_sender
from synod.framework.http.peers._link import FRAME
from synod.framework.service.kinds import Write
from synod.framework.service.routes import Keyed
from synod.framework.service.steps._forwarder import Forwarder
from synod.framework.service.steps._wait import KeyWait
from synod.framework.shards import NO_IDS

OWNER = Instance("owner", "127.0.0.1:1", secret=SECRET, link=LINK_VERSION)
BUFFER_BYTES = 64 << 10
START = {"type": "http.response.start", "status": 200, "headers": []}


def part(body: bytes) -> dict:
    return {"type": "http.response.body", "body": body, "more_body": True}


def frame(kind: int, number: int, head: bytes = b"", body: bytes = b"") -> bytes:
    return FRAME.pack(kind, number, len(head), len(body)) + head + body


async def settle(turns: int = 25) -> None:
    """Let everything happen that needs no time."""
    for _ in range(turns):
        await asyncio.sleep(0)


class Caller:
    """A write that reaches the forwarding instance, and its response."""

    def __init__(self, path: str = "/", body: bytes = b"", *more: bytes, **scope) -> None:
        self.scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": [], **scope}
        self.sent: list[dict] = []
        self.left = asyncio.Event()
        self.reads = asyncio.Event()
        self.reads.set()
        self.task: asyncio.Task[str]
        self._messages = [{"type": "http.request", "body": one, "more_body": True} for one in (body, *more)]
        self._messages[-1]["more_body"] = False

    async def receive(self) -> dict:
        if self._messages:
            return self._messages.pop(0)
        await self.left.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: dict) -> None:
        await self.reads.wait()
        self.sent.append(message)

    @property
    def outcome(self) -> str:
        """What `Sender.forward` has returned, or "waiting"."""
        return self.task.result() if self.task.done() else "waiting"

    @property
    def response(self) -> tuple[int, bytes]:
        """The status and the body of a complete response."""
        assert not self.sent[-1].get("more_body")
        return self.sent[0]["status"], b"".join(message["body"] for message in self.sent[1:])


class Sender:
    """What `Forwarder` needs of an instance."""

    def __init__(self) -> None:
        self.service = "shop"
        self.owner = OWNER
        self.loop = asyncio.get_running_loop()
        self.links = Links()
        self.edge = None
        self.is_stopped = False
        self.peer_client = PeerClient()
        self.ownership = SimpleNamespace(
            directory=SimpleNamespace(instances={OWNER.name: OWNER}, changed=settle, owner_of=lambda _: self.owner),
            settings=SimpleNamespace(fenced=True),
        )

    async def forward(self, caller: Caller, owner: Instance = OWNER, *, is_repeatable: bool = False) -> str:
        """Make one attempt, or all attempts of a fenced write with an `Idempotency-Key`, and return the outcome."""
        upload, keyed = Upload(caller.receive), Keyed(wait_s=4.0, run_s=600.0)
        await upload.read(1.0, None, caller.scope, None)
        write = Write("request", caller.scope["path"], caller.scope["headers"], upload, caller.scope)
        write.key, write.keyed, write.ids = (
            "/key",
            keyed,
            NO_IDS._replace(idempotency_key="1" if is_repeatable else None),
        )
        forwarder = Forwarder(self, write, caller.send, KeyWait(self.loop, keyed.wait_s if is_repeatable else 3600))
        try:
            while not await forwarder.forward(owner, None):
                if not is_repeatable:
                    return "not applied"
                await forwarder.pause()
        except Problem as raised:
            problem = forwarder.after_attempts(raised)
            await problem.respond(caller.send)
            return "perhaps" if problem.applied else "not applied"
        except Broken:
            return "cut short"
        finally:
            upload.close()
        return "over"


class End(asyncio.Transport):
    """One end of a connection. What it writes arrives in the next iteration of the event loop."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self.protocol = protocol
        self.peer: End
        self.writes: list[bytes] = []
        self.buffer = b""
        self.is_held = False
        """Whether what this end writes stays in its buffer."""
        self.bytes_left: int | None = None
        """The connection breaks when this many more bytes have arrived at the peer."""
        self.is_reading = True
        self._is_full = self._is_closing = False

    def write(self, data) -> None:
        self.writes.append(data)
        self.buffer += data
        asyncio.get_running_loop().call_soon(self._deliver)
        if len(self.buffer) > BUFFER_BYTES and not self._is_full:
            self._is_full = True
            self.protocol.pause_writing()

    def release(self) -> None:
        self.is_held = False
        self._deliver()

    def _deliver(self) -> None:
        if self.is_held or self._is_closing or self.peer.is_closing() or not self.peer.is_reading:
            return
        data, self.buffer = self.buffer[: self.bytes_left], b""
        if data:
            self.peer.protocol.data_received(data)
        if self.bytes_left is not None:
            self.bytes_left -= len(data)
            if not self.bytes_left:
                self.abort()
        if self._is_full:
            self._is_full = False
            self.protocol.resume_writing()

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            loop = asyncio.get_running_loop()
            loop.call_soon(self.protocol.connection_lost, None)
            loop.call_soon(loop.call_soon, self.peer.abort)  # a request that has arrived has begun by then

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True
        asyncio.get_running_loop().call_soon(self.peer._deliver)


class World:
    """A sender, and an owner that serves `app`. `up` and `down` are the sender's and the owner's end of the latest link."""

    def __init__(self, app) -> None:
        self.app = app
        self.now = 0.0
        self.sender = Sender()
        self.tasks: set[asyncio.Task[None]] = set()
        self.owners: list[LinkServer] = []
        """Those whose connection is open."""
        self.connections = 0
        self.cut_after: tuple[int | None, int | None] = (None, None)
        self.callers: list[Caller] = []
        self.up: End
        self.down: End

    async def connect(self, _peer, make, _seconds):
        self.connections += 1
        self.owners.append(LinkServer(self.app, PortSecret(SECRET), {"pool": 1}, self.tasks, self.owners.remove))
        self.up, self.down = End(make()), End(self.owners[-1])
        self.up.peer, self.down.peer = self.down, self.up
        self.up.bytes_left, self.down.bytes_left = self.cut_after
        for end in (self.down, self.up):
            end.protocol.connection_made(end)

    def start(self, path: str = "/", body: bytes = b"", *, is_repeatable: bool = False, **scope) -> Caller:
        caller = Caller(path, body, **scope)
        caller.task = asyncio.ensure_future(self.sender.forward(caller, is_repeatable=is_repeatable))
        self.callers.append(caller)
        return caller

    async def ask(self, *request, **options) -> Caller:
        caller = self.start(*request, **options)
        await settle()
        return caller

    async def advance(self, seconds: float, *, step_s: float = 0.06) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now += step_s
            await settle(10)
        await settle()


@contextlib.asynccontextmanager
async def world_of(app) -> AsyncIterator[World]:
    """Yield a world. The test fails if a callback of the event loop has raised an exception."""
    world, loop, errors = World(app), asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: world.now)
        patch.setattr(_link_sender, "connect", world.connect)
        try:
            yield world
        finally:
            world.sender.links.close()
            for task in (*world.tasks, *(caller.task for caller in world.callers)):
                task.cancel()
            await settle()
    assert errors == []
