"""The body of a write has a limit, which applies before synod stores the body."""

import json

import litestar
import pytest
from fastapi import APIRouter, FastAPI
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route

import synod
from synod.framework.http.asgi._body_limit import BODY_BYTES_MAX, body_limit
from synod.service import KeyedRequests

MIB = 1 << 20


async def store(request):
    return PlainTextResponse(str(len(await request.body())))


def files(**options):
    return Starlette(routes=[Route("/files/{name}", store, methods=["PUT"])], **options)


async def put(app, parts, *headers):
    """Send a body in parts; return the status, the response's body, and how many parts were asked for."""
    scope = {"type": "http", "method": "PUT", "path": "/files/a", "query_string": b"", "headers": list(headers)}
    left, sent = list(parts), []

    async def receive():
        return {"type": "http.request", "body": left.pop(0), "more_body": bool(left)}

    async def send(message):
        sent.append(message)

    await app(scope, receive, send)
    return sent[0]["status"], sent[1]["body"], len(parts) - len(left)


async def test_the_limit_of_the_application_applies_before_the_body_is_read(local_hosts, unique):
    async with synod.Service(unique, files(max_body_size=MIB), key="/files/{name}", cell=local_hosts) as service:
        status, body, asked = await put(service, [bytes(MIB)] * 40, (b"content-length", b"%d" % (40 * MIB)))
        assert (status, asked, json.loads(body)["applied"]) == (413, 0, "no")
        assert (await put(service, [bytes(MIB)] * 40))[::2] == (413, 2), "without a length, it stops at the limit"
        assert await put(service, [bytes(MIB // 2)] * 2) == (200, b"%d" % MIB, 2)
        assert (await put(service, [b""], (b"content-length", b"9" * 5_000)))[0] == 413


async def test_keyed_requests_have_a_limit_too(local_hosts, unique):
    async with synod.connect(local_hosts) as cell:
        app = KeyedRequests(files(), cell, key=lambda _: "a", namespace=unique, max_body_bytes=10)
        assert (await put(app, [bytes(11)]))[0] == 413
        assert (await put(app, [bytes(10)]))[0] == 200
        with pytest.raises(synod.UserError, match="max_body_bytes"):
            KeyedRequests(files(), cell, key=lambda _: "a", namespace=unique, max_body_bytes="10MB")


async def test_a_body_that_the_server_dropped_is_refused(local_hosts, unique):
    """uvicorn with httptools does that when a client offers HTTP/2, as Java's does. The write would store nothing."""
    offer, length = (b"upgrade", b"h2c"), (b"content-length", b"5")
    async with synod.Service(unique, files(), key="/files/{name}", cell=local_hosts) as service:
        status, body, _ = await put(service, [b""], offer, length)
        assert status == 400
        assert b"--http h11" in body
        assert (await put(service, [b"hello"], offer, length))[:2] == (200, b"5")


def limit(app, path, configured=None):
    return body_limit(app, {"method": "PUT", "path": path}, configured)


def test_the_innermost_limit_of_starlette_counts():
    videos = Route("/videos/{name}", store, methods=["PUT"], max_body_size=3 * BODY_BYTES_MAX)
    mounted = Mount("/old", files(), max_body_size=500)
    app = Starlette(routes=[Route("/notes/{name}", store, methods=["PUT"]), videos, mounted], max_body_size=1_000)
    assert [limit(app, path) for path in ("/notes/a", "/videos/a", "/old/files/a")] == [1_000, 3 * BODY_BYTES_MAX, 500]
    assert limit(app, "/videos/a", configured=7) == 7
    assert limit(files(), "/files/a") == BODY_BYTES_MAX
    assert limit(files(), "/files/a", configured=2 * BODY_BYTES_MAX) == 2 * BODY_BYTES_MAX


def test_limits_of_fastapi_are_found_below_prefixes():
    app, router = FastAPI(max_body_size=1_000), APIRouter(prefix="/files")
    router.put("/{name}")(lambda name: None)
    router.put("/{name}/video", max_body_size=9_000)(lambda name: None)
    app.include_router(router, prefix="/v1")
    assert [limit(app, path) for path in ("/v1/files/a", "/v1/files/a/video")] == [1_000, 9_000]


def test_limits_of_litestar_are_found():
    @litestar.put("/notes/{name:str}")
    async def note() -> None: ...

    @litestar.put("/videos/{name:path}", request_max_body_size=None)
    async def video() -> None: ...

    app = litestar.Litestar([note, video], request_max_body_size=1_000)
    assert [limit(app, path) for path in ("/notes/a", "/videos/a/b")] == [1_000, BODY_BYTES_MAX]
