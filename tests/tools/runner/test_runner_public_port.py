"""The public port of `synod run`, served in this process: upgrade offers and the access log."""

import asyncio
import contextlib
import logging
import re
import socket

import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route, WebSocketRoute
from uvicorn.logging import AccessFormatter
from websockets.asyncio.client import connect

from synod.framework.http.serving._access_log import with_access_log
from synod.tools.runner._instance import config_for

OFFER = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
PUT = b"PUT /echo HTTP/1.1\r\nHost: shop\r\n"
LAST = PUT + b"Connection: close\r\nContent-Length: 4\r\n\r\nlast"


async def echo(request):
    return PlainTextResponse(b"<%s>" % await request.body())


async def fail(_request):
    raise RuntimeError("a bug")


async def greet(websocket):
    await websocket.accept()
    await websocket.send_text(f"hello {await websocket.receive_text()}")
    await websocket.close()


@pytest.fixture
async def port():
    app = Starlette(routes=[Route("/echo", echo, methods=["PUT"]), Route("/fail", fail), WebSocketRoute("/ws", greet)])
    config = config_for(with_access_log(app))
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        await server.startup([listening])
        yield listening.getsockname()[1]
        await server.shutdown()


async def test_a_connection_can_be_lost_before_it_was_made():
    """That happens behind a TLS handshake that fails."""
    config = config_for(Starlette())
    config.load()
    state = uvicorn.Server(config).server_state
    config.http_protocol_class(config=config, server_state=state, app_state={}).connection_lost(ConnectionResetError())
    assert not state.connections


async def exchange(port: int, *steps: bytes) -> bytes:
    """Send each part but the last, wait for the head of a response, and return everything that the server sends."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        async with asyncio.timeout(30):
            received = b""
            for step in steps[:-1]:
                writer.write(step)
                received += await reader.readuntil(b"\r\n\r\n")
            writer.write(steps[-1])
            return received + await reader.read()


@pytest.mark.parametrize(
    "steps",
    [
        [PUT + OFFER + b"Content-Length: 5\r\n\r\nhello" + LAST],
        [PUT + OFFER + b"Transfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n" + LAST],
        [PUT + OFFER + b"Expect: 100-continue\r\nContent-Length: 5\r\n\r\n", b"hello" + LAST],
        [PUT + b"Connection: upgrade\r\nUpgrade: TLS/1.2\r\nContent-Length: 5\r\n\r\nhello" + LAST],
    ],
    ids=["h2c", "chunked", "body in a later packet", "another protocol"],
)
async def test_a_request_that_offers_an_upgrade_keeps_its_body(port, steps):
    """Java's HttpClient offers h2c with every request. The next request on the connection works too."""
    assert re.findall(rb"<(.*?)>", await exchange(port, *steps)) == [b"hello", b"last"]


async def test_a_websocket_is_still_upgraded(port, caplog):
    """It has one line in the access log."""
    caplog.set_level(logging.INFO, "uvicorn.access")
    async with connect(f"ws://127.0.0.1:{port}/ws", proxy=None) as websocket:
        await websocket.send("shop")
        assert await websocket.recv() == "hello shop"
    assert [record.args[2:] for record in caplog.records if record.name == "uvicorn.access"] == [("/ws", "1.1", 101)]


async def test_the_access_log_fits_formatters_for_uvicorn_and_hides_the_query(port, caplog):
    """A query may contain a token, and a path may contain an encoded line break."""
    caplog.set_level(logging.INFO, "uvicorn.access")
    await exchange(
        port,
        b"GET /a%0Ab?token=secret HTTP/1.1\r\nhost: shop\r\n\r\nGET /.synod/ready HTTP/1.1\r\nhost: shop\r\n\r\nGET /fail HTTP/1.0\r\n\r\n",
    )
    formatter = AccessFormatter("%(request_line)s %(status_code)s", use_colors=False)
    assert [formatter.format(record) for record in caplog.records if record.name == "uvicorn.access"] == [
        "GET /a%0Ab HTTP/1.1 404 Not Found",
        "GET /fail HTTP/1.0 500 Internal Server Error",
    ]


async def test_oversized_headers_are_refused_and_large_requests_are_not(port):
    """An endless header would block the instance's event loop. The limit does not apply to bodies."""
    assert (await exchange(port, PUT + b"Cookie: " + b"a" * 140_000)).startswith(b"HTTP/1.1 431 ")
    large = PUT + OFFER + b"Cookie: " + b"a" * 100_000 + b"\r\nContent-Length: 1000000\r\n\r\n" + b"b" * 1_000_000
    assert (await exchange(port, large * 2 + LAST)).count(b"200 OK") == 3
