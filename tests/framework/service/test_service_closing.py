"""Everything that `async with` opens is closed completely, also where every `await` of the task is cancelled.

anyio cancels so, for example when the caller of a streamed response leaves.
"""

import asyncio
import contextlib
import dataclasses
import gc
import subprocess
import sys
import threading

import anyio
import httpx
import httpx2
import pytest

import synod
from client.client_systems import wait_until
from synod.service import AsyncDistributedSystem, Discovery, Registration, Request, Transport

NOWHERE = "http://127.0.0.1:1"
"""The address of an instance that gets no request."""


@dataclasses.dataclass
class Shop:
    discount: int = 0


@contextlib.asynccontextmanager
async def transport(cell, name):
    made = Transport(cell)
    async with httpx2.AsyncClient(mounts={"synod://": made}, trust_env=False):
        await made.balancer(name)
        yield


@contextlib.asynccontextmanager
async def system(cell, hosts, name):
    async with AsyncDistributedSystem(name, hosts) as made, AsyncDistributedSystem([print], cell) as other:
        await other.process_request(Request("write", name))
        await made.get_lock(name)
        yield


KINDS = {
    "client": lambda cell, hosts, name: synod.connect(hosts),
    "local": lambda cell, hosts, name: synod.local(),
    "lock": lambda cell, hosts, name: cell.lock(f"/{name}"),
    "cache": lambda cell, hosts, name: synod.Cache(cell, f"/services/{name}"),
    "double barrier": lambda cell, hosts, name: synod.DoubleBarrier(cell, f"/{name}", 1),
    "registration": lambda cell, hosts, name: Registration(cell, f"{name}-other", NOWHERE),
    "discovery": lambda cell, hosts, name: Discovery(cell, name, print),
    "transport": lambda cell, hosts, name: transport(cell, name),
    "system": system,
    "settings": lambda cell, hosts, name: synod.Settings(Shop, f"/{name}", cell=hosts),
}


def what_lives():
    """Count tasks, threads of cells, and objects that only the client's watches could keep."""
    gc.collect()
    kinds = map(type, gc.get_objects())
    parts = sum(
        str(kind.__module__).startswith(("synod.framework.service", "synod.framework.http", "synod.client.recipes"))
        for kind in kinds
    )
    cells = (one for one in gc.get_objects() if type(one) is synod.Cell)
    # An earlier test's traceback can keep a client whose constructor raised, and which has no `is_closed`.
    clients = sum(not getattr(one, "is_closed", True) for one in cells)
    threads = sum(thread.name.startswith("synod") for thread in threading.enumerate())
    return {"tasks": len(asyncio.all_tasks()), "parts": parts, "clients": clients, "threads": threads}


@pytest.mark.parametrize("kind", KINDS)
async def test_a_cancelled_scope_leaves_nothing_open(cell, local_hosts, unique, kind):
    """As much lives afterwards as after a block that has ended in order."""

    async def use(*, is_cancelled):
        with anyio.CancelScope() as scope:
            async with KINDS[kind](cell, local_hosts, unique):
                if is_cancelled:
                    scope.cancel()
                    await anyio.sleep_forever()

    async with Registration(cell, unique, NOWHERE):
        await use(is_cancelled=False)
        before = what_lives()
        for _ in range(3):
            await asyncio.create_task(use(is_cancelled=True))
        await wait_until(lambda: all(count <= before[what] for what, count in what_lives().items()), "the end")


async def test_a_system_starts_again_while_its_cancelled_close_goes_on(local_hosts, unique):
    """The end of the first start must not close the client of the second one."""
    made = AsyncDistributedSystem([lambda _: "done"], local_hosts)
    with anyio.CancelScope() as scope:
        async with made:
            scope.cancel()
            await anyio.sleep_forever()
    async with made:
        assert (await made.process_request(Request("write", unique))).value == "done"


async def test_a_transport_uses_its_instances_while_the_cell_is_down(unique):
    """Also if its session has ended since the last request, so that it must ask again which services own their keys."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
        writer.close()

    with synod.local() as local:
        async with (
            await asyncio.start_server(serve, "127.0.0.1", 0) as server,
            local.connect() as other,
            Registration(other, unique, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"),
            local.connect() as cell,
            httpx2.AsyncClient(mounts={"synod://": Transport(cell)}, trust_env=False) as client,
        ):
            await client.get(f"synod://{unique}/")
            first = cell.session_id
            local.expire(first)
            await wait_until(lambda: cell.session_id != first and cell.state == "connected", "a new session")
            local.cut(cell.session_id, seconds=600)
            await wait_until(lambda: cell.state != "connected", "the cut")
            assert (await client.get(f"synod://{unique}/")).status_code == 204
            local.cut(None, seconds=0)


def test_a_transport_is_made_where_httpx_is_an_alias():
    """`httpx2.alias_httpx()` makes both names one library."""
    program = "import httpx2, synod, synod.service as s; httpx2.alias_httpx(); import httpx; s.Transport(synod.connect('unused:1'))"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.parametrize("library", [httpx, httpx2], ids=lambda library: library.__name__)
@pytest.mark.parametrize("is_left", [False, True], ids=["broken", "left"])
async def test_a_stream_that_breaks_off_frees_its_connection(cell, unique, library, is_left, monkeypatch):
    """Starlette does not run the background task that would close the response."""
    monkeypatch.setattr("synod.framework.http.transport._pools.CONNECTIONS_MAX", 1)

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf")
        writer.close()

    async with (
        await asyncio.start_server(serve, "127.0.0.1", 0) as server,
        Registration(cell, unique, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"),
        library.AsyncClient(mounts={"synod://": Transport(cell)}, trust_env=False) as client,
    ):
        for _ in range(2):
            response = await client.send(client.build_request("GET", f"synod://{unique}/"), stream=True)
            if is_left:
                await anext(response.aiter_raw())
                continue
            with pytest.raises(library.RemoteProtocolError):
                _ = [part async for part in response.aiter_raw()]
