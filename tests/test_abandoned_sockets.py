"""A socket that outlives its event loop is reported for the test that left it, and never for a later test."""

import asyncio
import gc
import socket

import pytest

from _abandoned_sockets import take_abandoned_sockets


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("is_paused", [False, True])
def test_a_connection_is_reported_once_if_it_was_left_open(is_closed, is_paused):
    async def connect(address):
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *address)
        if is_paused:
            transport.pause_reading()
        if is_closed:
            transport.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        asyncio.run(connect(address))
        gc.collect()  # a ResourceWarning would fail this test
        assert [f"raddr={address}" in report for report in take_abandoned_sockets()] == ([] if is_closed else [True])
        assert take_abandoned_sockets() == []


@pytest.mark.parametrize("is_mock", [False, True])
def test_a_connection_that_a_closing_server_has_accepted_is_reported_unless_the_server_is_a_mock(is_mock):
    async def accept():
        def close_first():
            server.close()
            closed.set()
            return asyncio.StreamReaderProtocol(asyncio.StreamReader()) if is_mock else asyncio.Protocol()

        closed = asyncio.Event()
        server = await asyncio.get_running_loop().create_server(close_first, "127.0.0.1", 0)
        with socket.create_connection(server.sockets[0].getsockname()):
            await closed.wait()

    asyncio.run(accept())
    gc.collect()  # a ResourceWarning would fail this test
    assert len(take_abandoned_sockets()) == (0 if is_mock else 1)
