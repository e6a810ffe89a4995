"""A call to a peer that dies at that very moment harms no other connection or file."""

import asyncio
import select
import socket
import struct

import pytest
import uvloop

from _waiting import PATIENCE_S
from synod.server._dialer import _speak


class Greeter(asyncio.Protocol):
    """Writes at once, as the side that dials does."""

    def __init__(self) -> None:
        self.closed = asyncio.Event()

    def connection_made(self, transport) -> None:
        transport.write(b"hello")

    def connection_lost(self, exc) -> None:
        self.closed.set()


@pytest.mark.parametrize("run", [uvloop.run, asyncio.run], ids=["uvloop", "asyncio"])
def test_a_call_that_is_reset_before_its_hello_closes_its_descriptor_once(run) -> None:
    """A peer was killed with this call in its backlog. A socket that keeps the number closes it when it is collected."""

    async def call(line: socket.socket) -> None:
        greeter = Greeter()
        await _speak(lambda: greeter, line)
        await greeter.closed.wait()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        line = socket.create_connection(listener.getsockname())
        with listener.accept()[0] as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert select.select([line], [], [], PATIENCE_S)[0]
    line.setblocking(False)
    run(call(line))
    assert line.detach() == -1
