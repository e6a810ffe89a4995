"""One shop in each web framework. Its views take a form and resources, await `Shop.work`, and leave a task for later.

The routes are `/items/{sku}/async` and `/items/{sku}/def`. With `?stream=1`, the work is done before a stream's first part.
"""

import asyncio
import contextlib
import sys
from typing import Annotated, Any

import django.http
import fastapi
import flask
import litestar
import pytest
import sqlalchemy
from asgiref.sync import async_to_sync
from django.urls import path
from litestar.background_tasks import BackgroundTask as LitestarTask
from litestar.di import NamedDependency, Provide
from litestar.exceptions import NotFoundException
from litestar.response import Stream
from sqlalchemy.orm import Session
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.exceptions import HTTPException
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from werkzeug.exceptions import NotFound

from framework.django_urls import urlconf

UPLOAD = b"note" * 300_000  # large enough for a temporary file


class Shop:
    """What the views of all frameworks share. The test sets `work`, and the framework sets `not_found`."""

    def __init__(self):
        self.engine = sqlalchemy.create_engine(
            "sqlite://", poolclass=sqlalchemy.QueuePool, connect_args={"check_same_thread": False}
        )
        self.files, self.sessions, self.open_at_start = [], [], []
        self.tasks_run = 0

    def connect(self):
        self.sessions.append(session := Session(self.engine))  # kept, so that the garbage collector hides no leak
        session.connection()
        return session

    @property
    def open(self):
        return self.engine.pool.checkedout() + sum(not file.closed for file in self.files)

    def begin(self, upload, file=None):
        assert UPLOAD in upload
        self.files += [file] if file else []
        self.open_at_start.append(self.open)

    def task(self):
        self.tasks_run += 1

    def dependency(self):
        with self.connect() as session:
            yield session

    async def async_dependency(self):
        with self.connect() as session:
            yield session

    def parts(self):
        with self.connect():
            yield asyncio.run(self.work())
            yield "!"

    async def async_parts(self):
        with self.connect():
            yield await self.work()
            yield "!"

    def body(self, query):
        return self.parts() if query.get("stream") else asyncio.run(self.work()) + "!"

    async def async_body(self, query):
        return self.async_parts() if query.get("stream") else await self.work() + "!"


def _starlette_response(shop, request, body):
    assert not hasattr(request.state, "is_used"), "each attempt has its own request state"
    request.state.is_used = True
    return (Response if isinstance(body, str) else StreamingResponse)(body, background=BackgroundTask(shop.task))


def in_starlette(shop):
    async def view(request):
        shop.begin(await request.body())
        return _starlette_response(shop, request, await shop.async_body(request.query_params))

    def blocking(request):
        shop.begin(UPLOAD)  # such a view cannot await its body
        return _starlette_response(shop, request, shop.body(request.query_params))

    shop.not_found = HTTPException(404)
    views = {"async": view, "def": blocking}
    return Starlette(routes=[Route("/items/{sku}/" + how, views[how], methods=["POST"]) for how in views])


def in_fastapi(shop):
    api = fastapi.FastAPI(dependencies=[fastapi.Depends(shop.dependency), fastapi.Depends(shop.async_dependency)])

    async def read(request: fastapi.Request):
        shop.begin(await request.body())
        return request

    @api.post("/items/{sku}/async")
    async def view(request: Annotated[Any, fastapi.Depends(read)]):
        return _starlette_response(shop, request, await shop.async_body(request.query_params))

    @api.post("/items/{sku}/def")
    def blocking(request: Annotated[Any, fastapi.Depends(read)]):
        return _starlette_response(shop, request, shop.body(request.query_params))

    shop.not_found = fastapi.HTTPException(404)
    return api


def in_fastapi_with_middleware(shop):
    api = in_fastapi(shop)
    api.add_middleware(BaseHTTPMiddleware, dispatch=lambda request, call_next: call_next(request))
    api.add_middleware(GZipMiddleware)
    return api


def in_litestar(shop):
    async def read(request: litestar.Request, first: NamedDependency[Any], second: NamedDependency[Any]) -> Any:
        request.state.session = shop.connect()
        upload = (await request.form())["file"]
        shop.begin(await upload.read(), upload.file)
        return request.query_params

    async def close_session(message, scope):
        scope["state"]["session"].close()

    def respond(body):
        return (litestar.Response if isinstance(body, str) else Stream)(body, background=LitestarTask(shop.task))

    @litestar.post("/items/{sku:str}/async", status_code=200)
    async def view(options: NamedDependency[Any]) -> litestar.Response:
        return respond(await shop.async_body(options))

    @litestar.post("/items/{sku:str}/def", status_code=200, sync_to_thread=True)
    def blocking(options: NamedDependency[Any]) -> litestar.Response:
        return respond(shop.body(options))

    @contextlib.contextmanager
    def connect():
        """Leave the session open if it is the garbage collector that ends the dependency."""
        session = shop.connect()
        try:
            yield session
        finally:
            if not isinstance(sys.exception(), GeneratorExit):
                session.close()

    def first() -> Any:
        with connect() as session:
            yield session

    async def second() -> Any:
        with connect() as session:
            yield session

    shop.not_found = NotFoundException()
    provided = {"first": Provide(first), "second": Provide(second), "options": Provide(read)}
    return litestar.Litestar([view, blocking], dependencies=provided, before_send=[close_session], logging_config=None)


def in_flask(shop):
    api = flask.Flask(__name__)
    api.teardown_appcontext(lambda _: flask.g.session.close())

    @api.before_request
    def read():
        flask.g.session, upload = shop.connect(), flask.request.files["file"]
        shop.begin(upload.read(), upload.stream)

    def respond(body):
        response = flask.Response(body)
        response.call_on_close(shop.task)
        return response

    @api.post("/items/<sku>/async")
    async def view(sku):
        return respond(shop.parts() if flask.request.args.get("stream") else await shop.async_body({}))

    @api.post("/items/<sku>/def")
    def blocking(sku):
        return respond(shop.body(flask.request.args))

    shop.not_found = NotFound()
    return api


def django_urls(shop, *, is_wsgi):
    def stream(request):
        shop.begin(request.FILES["file"].read(), request.FILES["file"])
        if request.GET.get("stream"):
            return django.http.StreamingHttpResponse(shop.parts() if is_wsgi else shop.async_parts())
        return None

    async def view(request, sku):
        return stream(request) or django.http.HttpResponse(await shop.async_body({}))

    def blocking(request, sku):
        return stream(request) or django.http.HttpResponse(async_to_sync(shop.async_body)({}))

    shop.not_found = django.http.Http404()
    return [path("items/<sku>/async", view), path("items/<sku>/def", blocking)]


@pytest.fixture
def urls():
    """The URLconf of a Django project with the usual middleware."""
    with urlconf(MIDDLEWARE=["django.middleware.common.CommonMiddleware"], ALLOWED_HOSTS=["test"]) as module:
        yield module
