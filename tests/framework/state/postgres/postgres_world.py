"""Shared by the tests of state in PostgreSQL: stores without a service."""

import asyncio
import contextlib

import pytest

import synod
from synod.framework.state import RequestId
from synod.framework.state.location import open_store, options_of

ONE, TWO, HUNDRED = b'{"n":1}', b'{"n":2}', b'{"n":100}'

REQUEST = RequestId("one")


class Unaware:
    """A holder that never learns that it has lost its key, like a paused process."""

    def fence(self):
        return "/"


@pytest.fixture
async def opened(url, synod_cell):
    """A function that opens a store with a client of its own."""
    async with contextlib.AsyncExitStack() as stack:

        async def open_one(name="shop", *, at=url, ttl_s=None, chroot="", has_tables=False):
            cell = await stack.enter_async_context(synod.connect(synod_cell.hosts + chroot))
            store = await open_store(options_of(at, ttl_s)._replace(has_tables=has_tables), cell, name)
            stack.push_async_callback(store.close)
            return store

        yield open_one


@pytest.fixture
async def proxy(server, tmp_path_factory):
    """A way to the server that can break a connection at the next `request` or `response`, or be `down`."""

    class Proxy:
        fault = None
        directory = tmp_path_factory.mktemp("proxy")
        url = f"postgresql://postgres:hunter2@/postgres?host={directory}"

    async def forward(reader, writer, direction):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while (data := await reader.read(65536)) and Proxy.fault != "down":
                if Proxy.fault == direction:
                    Proxy.fault = None
                    return
                writer.write(data)

    async def serve(reader, writer):
        back_reader, back_writer = await asyncio.open_unix_connection(f"{server}/.s.PGSQL.5432")
        await asyncio.gather(forward(reader, back_writer, "request"), forward(back_reader, writer, "response"))

    listener = await asyncio.start_unix_server(serve, f"{Proxy.directory}/.s.PGSQL.5432")
    yield Proxy
    listener.close()


async def put(store, key, state, request=None, response=None):
    await (await store.load(key, Unaware(), request)).save(state, response)
