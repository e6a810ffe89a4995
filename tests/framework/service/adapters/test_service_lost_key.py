"""A request that has lost its key stops, however it is waiting for a thread. A blocked event loop is named as the cause."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import anyio
import httpx2
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse
from starlette.middleware.base import BaseHTTPMiddleware

import synod
from client.client_systems import wait_until
from synod.formats.services import shard_of
from synod.framework.directory import Settings
from synod.framework.runs import Run


class Shop:
    """An application whose routes compute in a thread, and then write."""

    def __init__(self) -> None:
        self.run: Run | None = None
        self.gate = threading.Event()
        self.events: list[str] = []
        self.sibling_may_write = asyncio.Event()
        self.is_sibling_stopped = False
        self.app = FastAPI()
        self._add_routes()

    def compute(self) -> None:
        self.run = synod.current_run()
        assert self.gate.wait(60)
        self.events.append("computed")

    def write(self) -> None:
        self.events.append("wrote")

    async def update(self) -> None:
        await asyncio.to_thread(self.compute)
        self.write()

    async def sibling(self) -> None:
        try:
            await self.sibling_may_write.wait()
        finally:
            self.is_sibling_stopped = True
        self.write()

    def _add_routes(self) -> None:
        def route(function):
            return self.app.post(f"/items/{{sku}}/{function.__name__}")(function)

        @route
        async def to_thread() -> None:
            await self.update()

        @route
        async def executor() -> None:
            run = synod.current_run()

            def compute() -> None:
                with run.as_current():
                    self.compute()

            pool = ThreadPoolExecutor(1)
            computed = asyncio.get_running_loop().run_in_executor(pool, compute)
            pool.shutdown(wait=False)
            await computed
            self.write()

        @route
        async def anyio_thread() -> None:
            with contextlib.suppress(Exception):
                await run_in_threadpool(self.compute)
            self.write()

        @route
        async def shielded() -> None:
            await asyncio.shield(self.update())

        @route
        async def anyio_shielded() -> None:
            async def update() -> None:
                with anyio.CancelScope(shield=True):
                    await anyio.to_thread.run_sync(self.compute)
                    self.write()

            async with anyio.create_task_group() as group:
                group.start_soon(update)

        @route
        async def task_group() -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.sibling())
                await run_in_threadpool(self.compute)

        @route
        async def dependency(_computed: None = Depends(self.compute)) -> None:
            self.write()

        @route
        async def generator() -> StreamingResponse:
            def parts() -> Iterator[str]:
                self.compute()
                yield "computed"
                self.write()

            return StreamingResponse(parts())

        @route
        async def background(tasks: BackgroundTasks) -> None:
            tasks.add_task(self.compute)
            tasks.add_task(self.write)

        async def connection() -> AsyncIterator[None]:
            try:
                yield
            finally:
                self.events.append("closed")

        @route
        def plain(_connection: None = Depends(connection)) -> None:
            self.compute()

    async def lose_key(self, service: synod.Service, cell: synod.Cell) -> None:
        """Break the lock of the key while the thread is computing, and wait until the run has noticed."""
        await wait_until(lambda: self.run is not None, "the thread")
        lock = f"/shards/{service.name}/owners/{shard_of('/items/1', service._instance.ownership.settings.shards):03x}"
        (holder,) = await cell.children(lock)
        await cell.delete(f"{lock}/{holder}")
        await wait_until(lambda: self.run.is_key_lost, "the loss of the key")


@pytest.fixture
def shop() -> Iterator[Shop]:
    made = Shop()
    yield made
    made.gate.set()


@contextlib.asynccontextmanager
async def served(service: synod.Service, cell: synod.Cell) -> AsyncIterator[httpx2.AsyncClient]:
    """Start a service with a single shard, which takes less time than with 256."""
    settings = Settings(1, (), False)
    await cell.create(f"/shards/{service.name}/settings", settings.encode(), makepath=True)
    transport = httpx2.ASGITransport(service, raise_app_exceptions=False)
    async with service, httpx2.AsyncClient(transport=transport, base_url="http://outside", timeout=60.0) as http:
        yield http


WAYS = ("to_thread", "executor", "anyio_thread", "shielded", "anyio_shielded", "task_group", "dependency", "generator")


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("way", [*WAYS, "background"])
async def test_a_request_that_loses_its_key_does_not_write_after_its_thread(
    local_hosts, cell, unique, shop, way, has_middleware
):
    """The next owner may have written while the thread was computing. A middleware moves the handler to another task."""
    if has_middleware:
        shop.app.add_middleware(BaseHTTPMiddleware, dispatch=lambda request, call_next: call_next(request))
    service = synod.Service(unique, shop.app, key="/items/{sku}", cell=local_hosts)
    async with served(service, cell) as http:
        request = asyncio.create_task(http.post(f"/items/1/{way}"))
        await shop.lose_key(service, cell)
        if way == "task_group":
            await wait_until(lambda: shop.is_sibling_stopped, "the cancellation of the other task")
        shop.gate.set()
        (response,) = await asyncio.gather(request, return_exceptions=True)
        await wait_until(lambda: not service.has_runs, "the end of the run")
    assert shop.events == ["computed"]
    if way not in ("generator", "background"):  # their status was sent before
        assert (response.status_code, response.json()["applied"]) == (503, "perhaps")


async def test_the_dependencies_of_a_def_handler_stay_open_until_it_returns(local_hosts, cell, unique, shop):
    """Closing a connection that a thread is using can crash the process. The caller is not told that the write succeeded."""
    service = synod.Service(unique, shop.app, key="/items/{sku}", cell=local_hosts)
    async with served(service, cell) as http:
        request = asyncio.create_task(http.post("/items/1/plain"))
        await shop.lose_key(service, cell)
        for _ in range(100):  # iterations in which a cancellation would reach the dependency
            await asyncio.sleep(0)
        shop.gate.set()
        assert (await request).status_code == 503
    assert shop.events == ["computed", "closed"]


async def test_a_function_that_loses_its_key_does_not_write_after_its_thread(local_hosts, cell, unique, shop):
    """The functions of a service follow the same rule as its routes."""
    service = synod.Service(unique, cell=local_hosts)

    @service.writes(key="/items/{sku}")
    async def update(sku: str) -> None:
        await shop.update()

    async with served(service, cell):
        call = asyncio.create_task(update("1"))
        await shop.lose_key(service, cell)
        shop.gate.set()
        with pytest.raises(synod.OutcomeUnknown):
            await call
    assert shop.events == ["computed"]
