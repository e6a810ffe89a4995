"""A sender that gives up a request resets its connection, so that its kernel stops resending the request."""

import asyncio
import contextlib

import pytest

from framework.http.peers.link_world import OWNER, frame
from framework.http.peers.peer_world import exchange, scripted
from synod.framework.http.peers import Links, _link_sender
from synod.framework.http.peers._link import WELCOME


async def leave_an_http_request(peer, has_arrived: asyncio.Event) -> None:
    async with exchange() as client:
        request = asyncio.create_task(client.request(peer, "POST", b"/", [], b"payment", connect_s=60.0))
        await has_arrived.wait()
        request.cancel()
        await asyncio.wait([request])


async def leave_a_link(peer, has_arrived: asyncio.Event) -> None:
    with contextlib.closing(Links()) as links:
        (await links.open(OWNER._replace(address=peer.address))).call(b"", b"payment")
        await has_arrived.wait()


@pytest.mark.parametrize("leave", [leave_an_http_request, leave_a_link])
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_an_abandoned_connection_is_reset(loop, leave, monkeypatch):
    """After an orderly close, the peer would read the end of the stream instead."""
    monkeypatch.setattr(_link_sender, "CONNECT_S", 60.0)
    has_arrived, resets = asyncio.Event(), []

    async def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if leave is leave_a_link:
            writer.write(frame(WELCOME, 0))
        await reader.readuntil(b"payment")
        has_arrived.set()
        try:
            await reader.read()
        except ConnectionResetError as reset:
            resets.append(reset)

    async def main() -> None:
        async with scripted(never_respond) as owner:
            await leave(owner.peer, has_arrived)
            await owner.ended.wait()

    with asyncio.Runner(loop_factory=pytest.importorskip(loop).new_event_loop) as runner:
        runner.run(main())
    assert resets
