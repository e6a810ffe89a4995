"""`synod.Service` around applications of FastAPI, Litestar, Starlette and Django, as their own manuals write them."""

import asyncio
import contextlib
import contextvars
import sqlite3
import threading
import time
from collections.abc import AsyncIterator, Callable
from types import ModuleType
from typing import Annotated, Any

import anyio.to_thread
import django
import httpx2
import litestar
import pytest
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.http import HttpRequest, JsonResponse
from django.test import override_settings
from django.urls import path
from fastapi import APIRouter, BackgroundTasks, Depends, FastAPI, Request, Response
from fastapi.responses import JSONResponse, StreamingResponse
from fastapi.testclient import TestClient
from starlette.applications import Starlette
from starlette.endpoints import HTTPEndpoint
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.routing import Mount, Route

import synod
from _cells import wait_for
from client.client_systems import wait_until
from synod.formats.services import shard_of
from synod.framework.http.serving import with_true_end
from synod.framework.runs import run_if_any
from synod.framework.service.adapters import adapt
from synod.framework.service.admission._step_times import STEP_TIMER_IN_SCOPE, StepTimer
from synod.framework.service.instance import _instance
from synod.framework.shards import RunCancelled, _cancellation

Run = Annotated[synod.Run, Depends(synod.current_run)]


@contextlib.asynccontextmanager
async def served(service: synod.Service) -> AsyncIterator[httpx2.AsyncClient]:
    """Start a service, and return a client for it. Errors of the application do not reach the client, as with a server."""
    transport = httpx2.ASGITransport(service, raise_app_exceptions=False)
    async with service, httpx2.AsyncClient(transport=transport, base_url="http://outside", timeout=60.0) as http:
        yield http


class Threads:
    """Plain functions that run in threads until the test lets them go on, and how many ran at once."""

    def __init__(self) -> None:
        self.now = 0
        self.most = 0
        self.entered = threading.Semaphore(0)
        self.gate = threading.Event()

    def work(self) -> str:
        self.now += 1
        self.most = max(self.most, self.now)
        self.entered.release()
        assert self.gate.wait(60)
        self.now -= 1
        return synod.current_run().key


@pytest.fixture
def threads():
    made = Threads()
    yield made
    made.gate.set()


async def check_that_threads_keep_their_key(service: synod.Service, threads: Threads, url: str) -> None:
    """A run is cancelled while its thread works; the next one begins when the thread has ended."""
    async with served(service) as http:
        first = asyncio.create_task(http.post(url))
        assert await asyncio.to_thread(threads.entered.acquire, timeout=30), await first
        key = service._keys.table.find("POST", url)[1]
        shards = service._instance.ownership.shards
        queue = shards[shard_of(key, len(shards))].queue
        (turn,) = queue.runs()
        second = asyncio.create_task(http.post(url))
        await wait_until(lambda: next(queue.busy_keys()).waiting, "the second request")
        turn.cancel("the test says so")
        await asyncio.sleep(4 * _cancellation.LOOK_S)  # some looks at the thread; no result depends on how many
        assert not first.done()
        assert threads.most == 1
        threads.gate.set()
        await asyncio.gather(first, second)
        assert threads.most == 1
        assert (await second).is_success


# -- FastAPI --------------------------------------------------------------------------------------------


async def test_fastapi_finds_the_marks_of_included_routers(local_hosts, unique):
    """Also of one that is included into another one, and below a mounted application."""
    inner, outer, below, app = APIRouter(prefix="/chats"), APIRouter(), FastAPI(), FastAPI()

    @inner.post("/{chat}/run")
    @synod.writes()
    async def run_chat(chat: str, run: Run) -> str:
        return run.key

    @below.post("/items/{sku}")
    @synod.writes()
    def item(sku: str, run: Run) -> str:
        return run.key

    outer.include_router(inner, prefix="/v1")
    app.include_router(outer, prefix="/api")
    app.mount("/shop", below)
    async with served(synod.Service(unique, app, cell=local_hosts, strict=True)) as http:
        assert (await http.post("/api/v1/chats/17/run")).json() == "/api/v1/chats/17"
        assert (await http.post("/shop/items/5")).json() == "/shop/items/5"


@pytest.mark.parametrize("has_middleware", [False, True])
async def test_a_plain_function_of_fastapi_keeps_its_key_until_it_ends(local_hosts, unique, threads, has_middleware):
    """Its thread cannot be cancelled. Nor can one with a middleware, which runs the function in another task."""
    app = FastAPI()

    @app.post("/items/{sku}")
    def item(sku: str) -> str:
        return threads.work()

    if has_middleware:

        @app.middleware("http")
        async def around(request: Request, call_next: Callable) -> Response:
            return await call_next(request)

    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    await check_that_threads_keep_their_key(service, threads, "/items/1")


async def test_a_thread_that_anyio_abandons_keeps_its_key(local_hosts, unique, threads):
    """Before version 4.17, anyio abandoned every thread whose task was canceled."""
    app = FastAPI()

    @app.post("/items/{sku}")
    async def item(sku: str) -> str:
        return await anyio.to_thread.run_sync(threads.work, abandon_on_cancel=True)

    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    await check_that_threads_keep_their_key(service, threads, "/items/1")


async def test_the_parts_of_a_plain_generator_keep_the_key(local_hosts, unique, threads):
    """Starlette asks a plain generator for each part in a thread."""
    app = FastAPI()

    @app.post("/items/{sku}")
    def item(sku: str) -> StreamingResponse:
        return StreamingResponse(threads.work() for _ in range(1))

    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    await check_that_threads_keep_their_key(service, threads, "/items/1")


@pytest.mark.parametrize("middleware", ["none", "inside", "around"])
async def test_the_stream_of_a_cancelled_run_has_no_end(local_hosts, unique, middleware):
    """Else the caller would take a part for the whole. The middleware of Starlette ends a stream that has stopped."""
    app = FastAPI()
    gates = [asyncio.Event(), asyncio.Event()]  # one for each request
    gates[0].set()

    @app.post("/items/{sku}")
    async def item(sku: str) -> StreamingResponse:
        async def parts() -> AsyncIterator[str]:
            yield "a part"
            await gates.pop().wait()

        return StreamingResponse(parts())

    async def dispatch(request: Request, call_next: Callable) -> Response:
        return await call_next(request)

    if middleware == "inside":
        app.middleware("http")(dispatch)

    async def post() -> None:
        asked = iter([{"type": "http.request"}])

        async def receive() -> dict[str, Any]:
            return next(asked, None) or await asyncio.Event().wait()

        async def send(message: dict[str, Any]) -> None:
            sent.append(message.get("more_body"))

        scope = {"type": "http", "method": "POST", "path": "/items/1", "query_string": b"", "headers": []}
        await serves(scope, receive, send)

    sent: list[bool | None] = []
    keys = {"/items/{sku}": synod.Keyed(busy="replace", wait_s=60.0)}
    service = synod.Service(unique, app, keys=keys, cell=local_hosts)
    serves = with_true_end(BaseHTTPMiddleware(service, dispatch) if middleware == "around" else service)
    async with service:
        replaced = asyncio.create_task(post())
        await wait_until(lambda: sent == [None, True], "the first part")
        newer = asyncio.create_task(post())
        with pytest.raises(RunCancelled):  # the server then closes the connection
            await replaced
        await newer
    assert sent == [None, True, None, True, False]


async def test_an_answer_that_was_held_back_gives_way_to_that_of_an_error(local_hosts, unique):
    """A middleware around the service waits for the first part, which never comes. The caller gets all of the error's answer."""
    app = FastAPI()

    @app.post("/items/{sku}")
    async def item(sku: str) -> StreamingResponse:
        async def parts() -> AsyncIterator[str]:
            raise ValueError(sku)
            yield ""

        return StreamingResponse(parts())

    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    outer = Starlette(routes=[Mount("/shop", service)], middleware=[Middleware(GZipMiddleware)])
    transport = httpx2.ASGITransport(with_true_end(outer), raise_app_exceptions=False)
    async with service, httpx2.AsyncClient(transport=transport, base_url="http://outside", timeout=60.0) as http:
        answer = await http.post("/shop/items/5")
        assert (answer.status_code, answer.text) == (500, "Internal Server Error")


async def test_all_parts_of_a_request_of_fastapi_belong_to_its_run(local_hosts, unique):
    """Dependencies with `yield`, the parts of the answer, and background tasks: the next run begins after all of them."""
    app = FastAPI()
    seen: list[str] = []

    def note(what: str) -> None:
        seen.append(f"{what} {run_if_any().key}")

    async def session() -> AsyncIterator[None]:
        note("begin")
        yield
        note("end")

    @app.post("/items/{sku}", dependencies=[Depends(session)])
    async def item(sku: str, later: BackgroundTasks) -> StreamingResponse:
        async def parts() -> AsyncIterator[str]:
            for _ in range(3):
                await asyncio.sleep(0)
                note("part")
                yield "x"

        later.add_task(note, "later")
        return StreamingResponse(parts(), background=later)

    async with served(synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)) as http:
        assert [answer.text for answer in await asyncio.gather(*(http.post("/items/1") for _ in range(5)))] == [
            "xxx"
        ] * 5
    one = [f"{what} /items/1" for what in ("begin", "part", "part", "part", "later", "end")]
    assert sorted(seen[:6]) == sorted(one)
    assert seen == seen[:6] * 5


async def test_errors_reach_the_handlers_of_fastapi(local_hosts, unique):
    """Those for a kind of error, and the one for all others, whose answer FastAPI sends before it raises the error."""
    app = FastAPI()

    @app.exception_handler(KeyError)
    async def missing(_request: Request, error: KeyError) -> JSONResponse:
        return JSONResponse({"missing": error.args[0]}, 404)

    @app.exception_handler(Exception)
    async def failed(_request: Request, error: Exception) -> JSONResponse:
        return JSONResponse({"failed": str(error)}, 500)

    @app.post("/items/{sku}")
    async def item(sku: str) -> None:
        raise KeyError(sku) if sku == "1" else ValueError(sku)

    async with served(synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)) as http:
        answer = await http.post("/items/1")
        assert (answer.status_code, answer.json()) == (404, {"missing": "1"})
        answer = await http.post("/items/2")
        assert (answer.status_code, answer.json()) == (500, {"failed": "2"})


def test_the_test_client_runs_a_service_and_middleware_around_it(local_hosts, unique):
    """An application may mount the service, or a middleware may be outside of it; both see the token of the run."""
    app = FastAPI()

    @app.post("/items/{sku}")
    def item(sku: str, run: Run, request: Request) -> tuple[str, str]:
        return run.key, request.url_for("item", sku="6").path

    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    seen = []

    async def around(scope: Any, receive: Any, send: Any) -> None:
        await service(scope, receive, send)
        seen.append(scope.get("state", {}).get("fencing_token"))

    with TestClient(around) as client:
        answer = client.post("/items/5")
        assert (answer.status_code, answer.json()) == (200, ["/items/5", "/items/6"])
        assert seen[-1] is not None

    @contextlib.asynccontextmanager
    async def lifespan(_app: FastAPI) -> AsyncIterator[None]:  # that of a mounted application is not run
        async with service:
            yield

    outer = FastAPI(lifespan=lifespan)
    outer.mount("/shop", service)
    with TestClient(outer) as client:
        assert client.post("/shop/items/5").json() == ["/items/5", "/shop/items/6"]  # the key has its own path


async def test_a_root_path_of_fastapi_is_no_part_of_the_key(local_hosts, unique):
    """The application serves a path with it and without it: proxies may remove it."""
    app = FastAPI()
    app.root_path = "/api"

    @app.post("/items/{sku}")
    async def item(sku: str, run: Run) -> str:
        return run.key

    async with served(synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)) as http:
        for url in ("/items/5", "/api/items/5"):
            assert (await http.post(url)).json() == "/items/5"
    async with served(synod.Service(f"{unique}-2", app, key="/api/items/{sku}", cell=local_hosts)) as http:
        assert (await http.post("/api/items/5")).json() == "/api/items/5"


@pytest.mark.parametrize("key", ["/items/{sku}", "/{shop}/{kind}"])
async def test_a_caller_finds_the_key_below_a_root_path(cell, local_hosts, unique, key):
    """With another key than the instance's, the write would be refused, or be sent without an `Idempotency-Key`."""
    app = FastAPI()
    app.root_path = "/api"

    @app.post("/items/{sku}")
    async def item(sku: str, run: Run, request: Request) -> list[object]:
        return [run.key, "idempotency-key" in request.headers]

    async with (
        synod.Service(unique, app, key=key, cell=local_hosts, fenced=True),
        httpx2.AsyncClient(transport=synod.Transport(cell), timeout=60.0) as http,
    ):
        assert (await http.post(f"http://{unique}/api/items/5")).json() == ["/items/5", True]


async def test_the_directory_of_a_program_is_no_root_path(local_hosts, unique):
    """Quart keeps it in the attribute that has the root path in FastAPI. A mounted service must find its keys nevertheless."""

    async def item(_request: Request) -> JSONResponse:
        return JSONResponse(synod.current_run().key)

    app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
    app.root_path = "/srv/shop"  # type: ignore[attr-defined]
    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    transport = httpx2.ASGITransport(Starlette(routes=[Mount("/shop", service)]))
    async with service, httpx2.AsyncClient(transport=transport, base_url="http://outside", timeout=60.0) as http:
        assert (await http.post("/shop/items/5")).json() == "/items/5"


@pytest.mark.abandons_sockets
def test_a_test_client_without_a_lifespan_works_for_longer_than_a_lease(local_hosts, unique, monkeypatch):
    """It has an event loop for each request. FastAPI's manual shows it in this form."""
    monkeypatch.setattr(_instance, "SESSION_MS", 1_000)
    app = FastAPI()

    @app.post("/items/{sku}")
    def item(sku: str) -> str:
        return sku

    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    client = TestClient(service)
    assert client.post("/items/5").json() == "5"
    first = service._instance
    wait_for(lambda: first.is_stranded, "the end of the lease")
    assert client.post("/items/5").json() == "5"
    assert service._instance is not first


# -- Starlette ------------------------------------------------------------------------------------------


async def test_starlette_marks_the_methods_of_a_class(local_hosts, unique):
    """A class with a function for each method has a mark for each."""

    class Item(HTTPEndpoint):
        async def get(self, _request: Request) -> JSONResponse:
            return JSONResponse(run_if_any())

        @synod.writes()
        async def put(self, _request: Request) -> JSONResponse:
            return JSONResponse(synod.current_run().key)

    app = Starlette(routes=[Mount("/v1", routes=[Route("/items/{sku}", Item)])])
    async with served(synod.Service(unique, app, cell=local_hosts)) as http:
        assert (await http.put("/v1/items/5")).json() == "/v1/items/5"
        assert (await http.get("/v1/items/5")).json() is None


# -- threads ---------------------------------------------------------------------------------------------


async def in_group(work: Callable[[], str]) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(work))


async def in_time(work: Callable[[], str]) -> None:
    await asyncio.wait_for(asyncio.to_thread(work), 60)


async def shielded(work: Callable[[], str]) -> None:
    await asyncio.shield(asyncio.create_task(asyncio.to_thread(work)))


async def without_context(work: Callable[[], str]) -> None:
    context = contextvars.copy_context()
    await asyncio.get_running_loop().run_in_executor(None, lambda: context.run(work))


async def streamed(work: Callable[[], str]) -> StreamingResponse:
    async def parts() -> AsyncIterator[str]:
        yield "begin"
        yield await asyncio.to_thread(work)

    return StreamingResponse(parts())


@pytest.mark.parametrize("wait", [in_group, in_time, shielded, without_context, streamed])
async def test_a_thread_keeps_its_key_however_its_run_waits_for_it(local_hosts, unique, threads, wait):
    """The key is free when the thread has ended, and not when the cancelled coroutine has."""

    async def item(_request: Request) -> Response:
        return await wait(threads.work) or JSONResponse({})

    app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
    await check_that_threads_keep_their_key(
        synod.Service(unique, app, key="/items/{sku}", cell=local_hosts), threads, "/items/1"
    )


async def test_a_thread_that_its_request_has_given_up_keeps_the_key(local_hosts, unique, threads):
    """The application has answered after a timeout of its own, and the thread still writes. Its instance waits for it."""

    async def item(_request: Request) -> JSONResponse:
        working = asyncio.create_task(asyncio.to_thread(threads.work))
        await asyncio.to_thread(threads.entered.acquire)
        working.cancel()
        return JSONResponse({})

    app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
    keys = {"/items/{sku}": synod.Keyed(busy="refuse")}
    service = synod.Service(unique, app, keys=keys, cell=local_hosts)
    async with served(service) as http:
        try:
            assert (await http.post("/items/1")).status_code == 200
            assert (await http.post("/items/1")).status_code == 409
            leaving = asyncio.create_task(service.close())
            await asyncio.wait({leaving}, timeout=0.5)
            assert not leaving.done()  # another instance would get the key
        finally:
            threads.gate.set()
        await leaving


async def test_a_run_of_many_threads_ends_when_it_is_cancelled(local_hosts, unique):
    """It has no moment without a thread at work."""
    entered = asyncio.Event()

    async def item(_request: Request) -> JSONResponse:
        while True:
            await asyncio.to_thread(time.sleep, 0.001)
            entered.set()

    app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
    keys = {"/items/{sku}": synod.Keyed(run_s=0.05)}
    async with served(synod.Service(unique, app, keys=keys, cell=local_hosts)) as http:
        assert (await http.post("/items/1")).status_code == 504
    assert entered.is_set()


# -- Litestar -------------------------------------------------------------------------------------------


async def test_litestar_finds_marks_and_keeps_the_keys_of_threads(local_hosts, unique, threads):
    """A mark may be below the decorator of the route or above it. Types that only Litestar knows are left out."""

    @litestar.post("/items/{sku:str}", sync_to_thread=True)
    @synod.writes()
    def item() -> str:
        return threads.work()

    @synod.writes()
    @litestar.post("/days/{day:date}")
    async def day() -> str:
        return synod.current_run().key

    class Chats(litestar.Controller):
        path = "/chats"

        @litestar.post("/{chat:int}/run")
        @synod.writes()
        async def run(self) -> str:
            return synod.current_run().key

    app = litestar.Litestar([item, day, Chats], openapi_config=None)
    service = synod.Service(unique, app, cell=local_hosts, strict=True)
    async with served(service) as http:
        assert (await http.post("/days/2026-01-01")).text == "/days/2026-01-01"
        assert (await http.post("/chats/17/run")).text == "/chats/17"
    await check_that_threads_keep_their_key(synod.Service(unique, app, cell=local_hosts), threads, "/items/1")


@pytest.mark.parametrize(("url", "key"), [("/chats/-100/run", "/chats/-100"), ("//chats//17//run", "/chats/17")])
async def test_each_path_that_litestar_serves_has_its_key(local_hosts, unique, url, key):
    """Its numbers may be negative, unlike those of Starlette, and it takes several slashes for one."""

    @litestar.post("/chats/{chat:int}/run")
    @synod.writes()
    async def run() -> str:
        return synod.current_run().key

    async with served(synod.Service(unique, litestar.Litestar([run], openapi_config=None), cell=local_hosts)) as http:
        assert (await http.post(f"http://outside{url}")).text == key


# -- Django ---------------------------------------------------------------------------------------------


class HandlerWithViewTask(ASGIHandler):
    """Like Django 5, runs the view in a task that only a disconnect ends. Django 6.1 runs it in the request's own task."""

    async def handle(self, scope, receive, send):
        async def respond(request):
            await self.send_response(await self.run_get_response(request), send)

        with await self.read_body(receive) as body:
            request, _ = self.create_request(scope, body)
            tasks = [asyncio.create_task(receive()), asyncio.create_task(respond(request))]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


each_handler = pytest.mark.parametrize("handler", [ASGIHandler, HandlerWithViewTask])


@pytest.fixture
def django_app():
    """Make Django's ASGI application from views, all at /items/ID."""
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None)
        django.setup()

    with contextlib.ExitStack() as stack:

        def make(view: Callable[..., Any], handler: type[ASGIHandler] = ASGIHandler) -> ASGIHandler:
            urls = ModuleType("urls")
            urls.urlpatterns = [path("items/<sku>", view)]
            stack.enter_context(override_settings(ROOT_URLCONF=urls, ALLOWED_HOSTS=["*"]))
            return handler()

        yield make


async def test_admission_times_a_view_in_the_task_of_django(django_app):
    async def view(_request, sku):
        return JsonResponse({sku: time.monotonic()})

    app, steps = django_app(view), []
    adapt("keys")

    async def measured(scope, receive, send):
        timer = scope[STEP_TIMER_IN_SCOPE] = StepTimer(lambda *step: steps.append(step))
        await timer.measured(app(scope, receive, send))

    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(measured)) as http:
        at = (await http.get("http://shop/items/a")).json()["a"]
    assert sum(began <= at <= ended for began, ended in steps) == 1


async def test_plain_views_of_django_keep_their_key_until_they_end(local_hosts, unique, threads, django_app):
    """Django has no lifespan, runs each view in a thread, and knows the run there."""

    def view(_request: HttpRequest, sku: str) -> JsonResponse:
        return JsonResponse({"key": threads.work()})

    service = synod.Service(unique, django_app(view), keys={"POST /items/{sku}": synod.Keyed()}, cell=local_hosts)
    await check_that_threads_keep_their_key(service, threads, "/items/1")


# Django leaves the file open in which it gathers the request's body, if the run is cancelled in the meantime.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@each_handler
async def test_a_view_of_django_ends_when_its_run_is_cancelled(local_hosts, unique, django_app, handler):
    """A view in a task of its own would keep running beside the next run."""
    running = []

    async def view(_request: HttpRequest, sku: str) -> JsonResponse:
        running.append("begin")
        try:
            await asyncio.Event().wait()
        finally:
            running.append("end")

    keys = {"/items/{sku}": synod.Keyed(run_s=0.05)}
    async with served(synod.Service(unique, django_app(view, handler), keys=keys, cell=local_hosts)) as http:
        answers = await asyncio.gather(*(http.post("/items/1") for _ in range(3)))
    assert [answer.status_code for answer in answers] == [504] * 3
    assert running, "a busy machine may cancel a run before its view begins, but not all of them"
    assert running == ["begin", "end"] * (len(running) // 2)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # the same file
@pytest.mark.parametrize("is_lost", [False, True])
@each_handler
async def test_a_view_of_django_does_not_begin_after_its_run_was_cancelled(
    local_hosts, unique, django_app, handler, is_lost
):
    """Django has created the view's task, but does not listen for a disconnect yet."""
    running = []

    async def view(_request: HttpRequest, sku: str) -> JsonResponse:
        running.append(sku)
        try:
            await asyncio.Event().wait()
        finally:
            running.remove(sku)

    def create_request(*arguments):
        """Django's last step before it creates its tasks."""
        turn = synod.current_run().turn
        asyncio.get_running_loop().call_soon(lambda: turn.cancel("the test says so", is_lost=is_lost))
        return ASGIHandler.create_request(app, *arguments)

    app = django_app(view, handler)
    app.create_request = create_request
    async with served(synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)) as http:
        assert "the test says so" in (await http.post("/items/1")).text
        assert running == []


# -- refusals of the store ------------------------------------------------------------------------------


def refused_by(framework: str, view: Callable[[], Any], django_app: Callable[..., Any]) -> Any:
    """An application whose only view is refused by the store. Each framework answers 500 for it."""
    if framework == "django":
        return django_app(lambda _request, sku: JsonResponse(view()))
    if framework == "litestar":

        @litestar.post("/items/{sku:str}", sync_to_thread=True)
        def handler() -> dict[str, Any]:
            return view()

        return litestar.Litestar([handler], openapi_config=None, logging_config=None)
    app = FastAPI()
    app.post("/items/{sku}")(lambda sku: view())
    return app


@pytest.mark.parametrize("framework", ["django", "fastapi", "litestar"])
async def test_refusals_of_the_store_have_answers_of_their_own(local_hosts, unique, tmp_path, django_app, framework):
    """Django and Litestar answer 500, and keep the error to themselves; the caller hears what it means nevertheless."""
    database = tmp_path / "items.db"

    def add() -> Any:
        with contextlib.closing(sqlite3.connect(database, isolation_level=None)) as connection:
            with synod.fenced(connection) as write:
                write.answer = {"key": synod.current_run().key}
            return write.answer

    app = refused_by(framework, add, django_app)
    async with served(synod.Service(unique, app, key="/items/{sku}", cell=local_hosts, fenced=True)) as http:
        first = await http.post("/items/1", headers={"idempotency-key": "a"}, content=b"1")
        assert first.is_success, first.text
        other = await http.post("/items/1", headers={"idempotency-key": "a"}, content=b"2")
        assert (other.status_code, other.headers["synod-applied"]) == (422, "no")
        with contextlib.closing(sqlite3.connect(database)) as connection, connection:
            connection.execute("UPDATE synod_fences SET token = token + 1000000000")
        stale = await http.post("/items/1")
        assert (stale.status_code, stale.headers["synod-applied"]) == (503, "no")


@pytest.mark.parametrize("is_fenced", [False, True])
async def test_a_reused_key_says_what_the_service_promises(local_hosts, unique, tmp_path, is_fenced):
    """Without `fenced=True`, the request may have written something before the block that was refused."""

    def add(_request: Request) -> JSONResponse:
        database = sqlite3.connect(tmp_path / "items.db", isolation_level=None)
        with contextlib.closing(database) as connection, synod.fenced(connection):
            return JSONResponse({})

    app = Starlette(routes=[Route("/items/{sku}", add, methods=["POST"])])
    async with served(synod.Service(unique, app, key="/items/{sku}", cell=local_hosts, fenced=is_fenced)) as http:
        same = {"idempotency-key": "a"}
        answers = [await http.post("/items/1", headers=same, content=content) for content in (b"1", b"2")]
    assert [answer.status_code for answer in answers] == [200, 422]
    assert answers[1].headers["synod-applied"] == ("no" if is_fenced else "perhaps")


@pytest.mark.parametrize("refused", ["another lock", "a second block", "a service that does not check all writes"])
async def test_a_refused_block_does_not_speak_for_the_whole_request(local_hosts, unique, tmp_path, refused):
    """Something else may have been applied, and callers would repeat it."""

    def add(_request: Request) -> JSONResponse:
        with contextlib.closing(sqlite3.connect(tmp_path / "items.db", isolation_level=None)) as connection:
            if refused != "a service that does not check all writes":
                with synod.fenced(connection, step="first"):
                    pass
            if refused == "another lock":
                with synod.fenced(connection, key="stock", token=5):
                    pass
                with synod.fenced(connection, key="stock", token=4):
                    pass
            with synod.fenced(connection, key=synod.current_run().service + synod.current_run().key, token=1 << 60):
                pass
            with synod.fenced(connection):
                pass
        return JSONResponse({})

    app = Starlette(routes=[Route("/items/{sku}", add, methods=["POST"])])
    is_fenced = refused != "a service that does not check all writes"
    async with served(synod.Service(unique, app, key="/items/{sku}", cell=local_hosts, fenced=is_fenced)) as http:
        answer = await http.post("/items/1")
        assert (answer.status_code, answer.json()["applied"]) == (503, "perhaps")
        assert "synod-applied" not in answer.headers
