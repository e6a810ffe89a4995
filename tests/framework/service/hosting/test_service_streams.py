"""The generator of a streamed answer ends within its run, however the stream breaks off."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import httpx2
import litestar
import pytest
from fastapi import FastAPI, Request, Response
from fastapi.responses import StreamingResponse
from litestar.response import Stream

import synod
from framework.service_kinds import WithTables, both_kinds
from synod.framework.http.asgi._upload import ENDING_LOOKS
from synod.framework.runs import run_if_any
from synod.framework.shards import _cancellation


def streaming(kind: str, events: list[tuple[str, object]]) -> Any:
    """Return an application that answers with a stream without an end, and notes the run at its beginning and its end."""

    async def parts() -> AsyncIterator[str]:
        events.append(("begins", run_if_any()))
        try:
            while True:
                yield "a part"
        finally:
            if kind == "slow end":
                await asyncio.sleep((ENDING_LOOKS + 2) * _cancellation.LOOK_S)  # the run's task is cancelled meanwhile
            events.append(("ends", run_if_any()))

    def plain_parts() -> Iterator[str]:
        events.append(("begins", run_if_any()))
        try:
            while True:
                yield "a part"
        finally:
            events.append(("ends", run_if_any()))

    async def dispatch(request: Request, call_next: Callable) -> Response:
        return await call_next(request)

    if kind == "litestar":

        @litestar.post("/chats/1")
        async def chat() -> Stream:
            return Stream(parts())

        return litestar.Litestar([chat], logging_config=None)
    app = FastAPI()
    if kind == "middleware":
        app.middleware("http")(dispatch)
    if kind == "yielding route":
        app.post("/chats/1", response_class=StreamingResponse)(parts)
    else:
        app.post("/chats/1")(lambda: StreamingResponse(plain_parts() if kind == "plain" else parts()))
    return app


@pytest.mark.parametrize("kind", ["fastapi", "slow end", "plain", "middleware", "yielding route", "litestar"])
@pytest.mark.parametrize("cause", ["replaced", "caller leaves", "caller of tables leaves"])
async def test_a_stream_that_breaks_off_ends_before_the_next_run(local_hosts, unique, kind, cause):
    """The garbage collector ran its `finally` beside the next run, and with the key of any request."""
    events: list[tuple[str, object]] = []
    keys = {"/chats/{chat}": synod.Keyed(busy="replace" if cause == "replaced" else "wait", wait_s=60.0)}
    if has_tables := cause == "caller of tables leaves":
        service = WithTables(streaming(kind, events), unique, cell=local_hosts).service
    else:
        service = synod.Service(unique, streaming(kind, events), keys=keys, cell=local_hosts)

    async def post(is_stalled: asyncio.Event, has_left: asyncio.Event) -> None:
        asked = iter([{"type": "http.request"}])

        async def receive() -> dict[str, Any]:
            if message := next(asked, None):
                return message
            await has_left.wait()
            return {"type": "http.disconnect"}

        async def send(message: dict[str, Any]) -> None:
            if message.get("more_body"):
                is_stalled.set()
                await has_left.wait()
                raise ConnectionResetError

        scope = {"type": "http", "method": "POST", "path": "/chats/1", "query_string": b"", "headers": []}
        await service(scope, receive, send)

    stalled, left = [asyncio.Event(), asyncio.Event()], [asyncio.Event(), asyncio.Event()]
    async with service:
        first = asyncio.create_task(post(stalled[0], left[0]))
        await stalled[0].wait()
        if has_tables:  # no key makes the second request wait
            left[0].set()
            await asyncio.wait([first])
        second = asyncio.create_task(post(stalled[1], left[1]))
        if cause == "caller leaves":
            left[0].set()
        await stalled[1].wait()
        seen = list(events)
        left[0].set()
        left[1].set()
        await asyncio.gather(first, second, return_exceptions=True)
    assert [what for what, _ in seen] == ["begins", "ends", "begins"]
    assert seen[0][1] is seen[1][1]


@both_kinds
async def test_a_generator_that_a_request_keeps_for_later_stays_open(kind, local_hosts, unique):
    """Such as that of a connection for the whole process."""
    app, kept, ends = FastAPI(), contextlib.AsyncExitStack(), []

    @contextlib.asynccontextmanager
    async def connection() -> AsyncIterator[None]:
        try:
            yield
        finally:
            ends.append("closed")

    @app.post("/chats/{chat}")
    async def chat() -> None:
        await kept.enter_async_context(connection())

    service = kind(app, unique, "/chats/{chat}", cell=local_hosts).service
    async with kept, service, httpx2.AsyncClient(transport=httpx2.ASGITransport(service)) as http:
        assert (await http.post("http://outside/chats/1")).is_success
        assert not ends
