"""What `synod run` puts around a service, on a real server."""

import asyncio
import contextlib
import logging
import socket

import pytest
import uvicorn

import synod
from synod.tools.runner._instance import as_served, config_for

START = {"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]}


async def failing(scope, _receive, send) -> None:
    if scope["type"] == "http":
        await send(START)
        if scope["path"].endswith("/late"):
            await send({"type": "http.response.body", "body": b"ok"})
        raise RuntimeError("a background task has failed")


@contextlib.asynccontextmanager
async def connection():
    """A connection to a server that runs `failing` as `synod run` does."""
    service = synod.Service("shop", failing, key="/items/{sku}", cell="local")
    server = uvicorn.Server(config_for(as_served(service, service)))
    server.capture_signals = contextlib.nullcontext
    with socket.create_server(("127.0.0.1", 0)) as listening:
        reader, writer = await asyncio.open_connection(*listening.getsockname())
        serving = asyncio.create_task(server.serve([listening]))
        try:
            yield reader, writer
        finally:
            writer.close()
            server.should_exit = True
            await serving


@pytest.mark.parametrize("has_access_log", [False, True])
async def test_only_an_incomplete_response_ends_its_connection(caplog, has_access_log):
    """A load balancer sends the next caller's request on the same connection."""
    caplog.set_level(logging.INFO if has_access_log else logging.WARNING, "uvicorn.access")
    async with connection() as (reader, writer):
        for _ in range(2):
            writer.write(b"POST /items/1/late HTTP/1.1\r\nhost: shop\r\n\r\n")
            assert (await reader.readuntil(b"\r\n\r\nok")).startswith(b"HTTP/1.1 200")
        writer.write(b"POST /items/1/early HTTP/1.1\r\nhost: shop\r\n\r\n")
        assert (await reader.read()).endswith(b"\r\n\r\n")
    assert len([record for record in caplog.records if record.exc_info]) == 3
