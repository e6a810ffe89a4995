"""A beginner's mistake gets an error that says what to use instead."""

import inspect
from contextlib import AbstractAsyncContextManager, AbstractContextManager

import pytest

import synod
from synod.base import RemoteProtocolError
from synod.client.protocol._replies import ReplyBuffer


async def test_with_on_an_asyncio_object_names_async_with(local_hosts):
    async with synod.connect(local_hosts) as cell:
        for one in (synod.connect(local_hosts), cell.lock("/wrong"), synod.Semaphore(cell, "/wrong", 2)):
            with pytest.raises(TypeError, match="async with"), one:
                pytest.fail("the block ran")
            assert not hasattr(one, "__enter__")
            assert not isinstance(one, AbstractContextManager)
            assert "__aenter__" in dict(inspect.getmembers(type(one)))


def test_async_with_on_a_blocking_object_names_with(local_hosts):
    async def enter(one):
        async with one:
            pytest.fail("the block ran")

    with synod.BlockingCell(local_hosts) as cell:
        for one in (cell, cell.lock("/wrong")):
            with pytest.raises(TypeError, match="'with'"):
                enter(one).send(None)
            assert not hasattr(one, "__aenter__")
            assert not isinstance(one, AbstractAsyncContextManager)


def test_an_http_port_is_called_one():
    with pytest.raises(RemoteProtocolError, match=r"this is an HTTP port.*client port"):
        ReplyBuffer(1_000).feed(b"HTTP/1.1 400 Bad Request\r\n\r\n")
