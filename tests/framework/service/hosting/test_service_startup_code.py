"""`async with app` starts tasks unless the application has startup code. If synod cannot tell, it names the cause."""

import asyncio
import contextlib
import re
import warnings
from importlib import metadata

import fastapi
import pytest
from fastapi import APIRouter, Depends, FastAPI
from starlette.applications import Starlette
from starlette.middleware.gzip import GZipMiddleware
from starlette.testclient import TestClient

import synod
from synod.framework.service.hosting import has_lifespan


def around(code):
    @contextlib.asynccontextmanager
    async def lifespan(_):
        code()
        yield

    return lifespan


def as_generator(code):
    def lifespan(_):
        code()
        yield

    return lifespan


def including(router, outer=FastAPI):
    parent = outer()
    parent.include_router(router)
    return parent


def with_handler(router, code):
    router.on_event("startup")(code)
    return router


def with_late_handler(code):
    api = including(router := APIRouter())
    with_handler(router, code)
    return api


def with_dependency(code, scope):
    def dependency():
        yield code()

    router = APIRouter(dependencies=[Depends(dependency, scope=scope)])
    router.get("/report")(lambda: "report")
    return including(router)


def mounting(inner):
    api = FastAPI()
    api.mount("/inner", inner)
    return api


APPLICATIONS = {
    "plain": lambda code: FastAPI(),
    "routers": lambda code: including(including(APIRouter(), APIRouter)),
    "middleware": lambda code: GZipMiddleware(including(APIRouter())),
    "starlette": lambda code: Starlette(),
    "mounted lifespan": lambda code: mounting(FastAPI(lifespan=around(code))),
    "request dependency": lambda code: with_dependency(code, "request"),
    "lifespan": lambda code: FastAPI(lifespan=around(code)),
    "generator": lambda code: FastAPI(lifespan=as_generator(code)),
    "lifespan behind middleware": lambda code: GZipMiddleware(FastAPI(lifespan=around(code))),
    "lifespan of starlette": lambda code: Starlette(lifespan=around(code)),
    "lifespan of a nested router": lambda code: including(including(APIRouter(lifespan=around(code)), APIRouter)),
    "handler": lambda code: with_handler(FastAPI(), code),
    "handler of a router": lambda code: including(with_handler(APIRouter(), code)),
    "handler added after the inclusion": with_late_handler,
    "lifespan dependency": lambda code: with_dependency(code, "lifespan"),
}


@pytest.mark.parametrize("shape", APPLICATIONS)
def test_startup_code_is_found_exactly_if_a_server_would_run_some(shape):
    runs = []
    with warnings.catch_warnings(action="ignore"):  # handlers and generators are deprecated
        api = APPLICATIONS[shape](lambda: runs.append(shape))
    found = has_lifespan(api)
    with TestClient(api):
        assert found == bool(runs)


def service_with_task(api, unique, hosts):
    app, done = synod.Service(unique, api, state=True, atomic=False, cell=hosts), asyncio.Event()

    @app.writes(key="/members/{name}")
    async def welcome(name: str):
        done.set()

    @app.writes(key="/sign-ups/{name}")
    async def sign_up(name: str):
        welcome.send(name)

    return app, sign_up, done


async def test_a_plain_application_runs_its_tasks(local_hosts, unique, caplog):
    app, sign_up, done = service_with_task(including(APIRouter()), unique, local_hosts)
    async with app:
        await sign_up("ann")
        await asyncio.wait_for(done.wait(), 60)
    assert "async with app" not in caplog.text


@pytest.fixture(params=["attribute", "method", "list", "dependencies", "function", "object"])
def changed_fastapi(request, monkeypatch):
    """Return a plain application, as a later FastAPI might build it."""
    api = including(APIRouter())
    match request.param:
        case "attribute":
            del api.router.lifespan_context
        case "method":
            api.router.lifespan_context = api.router.matches
        case "list":
            del api.router._lifespan_contexts
        case "dependencies":
            monkeypatch.delattr(fastapi.APIRouter, "_iter_dependency_roots")
        case "function":
            api.router.lifespan_context = fastapi.routing.request_response
        case "object":
            api.router.lifespan_context = APIRouter()
    return api


async def test_an_unknown_lifespan_is_blamed_on_the_version(changed_fastapi, local_hosts, unique, caplog):
    app, _, _ = service_with_task(changed_fastapi, unique, local_hosts)
    version = re.escape(metadata.version("fastapi"))
    async with app:
        assert re.search(rf"cannot tell.*app\.start\(\).*fastapi {version}.*'fastapi<{version}'", caplog.text)
        assert "does not run the application's lifespan" not in caplog.text


async def test_the_advised_start_runs_tasks_on_an_unknown_version(changed_fastapi, local_hosts, unique):
    app, sign_up, done = service_with_task(changed_fastapi, unique, local_hosts)
    await app.start()
    try:
        await sign_up("ann")
        await asyncio.wait_for(done.wait(), 60)
    finally:
        await app.close()
