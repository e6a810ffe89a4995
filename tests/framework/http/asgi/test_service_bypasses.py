"""A proxy may retry writes only if nothing around the service can handle one."""

import pytest
from fastapi import APIRouter, FastAPI
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.routing import Mount, Route, Router
from starlette.staticfiles import StaticFiles

from synod.framework.http.asgi import bypasses_of


async def service(scope, receive, send): ...


async def handler(): ...


class Dispatcher(CORSMiddleware):
    """It looks like middleware, and could send a request anywhere."""


def site(mount="/v1", method="GET", path="/outer", middleware=CORSMiddleware):
    app, router = FastAPI(), APIRouter()
    router.add_api_route(path, handler, methods=[method])
    router.add_api_websocket_route("/socket", handler)
    app.include_router(router)
    app.add_middleware(middleware)
    app.mount("/static", StaticFiles())
    app.mount(mount, service)
    return app


@pytest.mark.parametrize(
    "app", [None, CORSMiddleware(service), site(), site("/"), Starlette(routes=[Mount("/api", site())])]
)
def test_known_middleware_mounts_and_reads_are_no_bypass(app):
    assert not list(bypasses_of(service, inside=app))


@pytest.mark.parametrize(
    ("app", "name"),
    [
        (site("/v1", "POST"), "/outer"),
        (site("/", "DELETE"), "/outer"),
        (CORSMiddleware(site("/v1", "PUT", "/v1/outer")), "/v1/outer"),
        (site(middleware=Dispatcher), "Dispatcher"),
        (Dispatcher(service), "Dispatcher"),
        (handler, "handler"),
        (Router([Mount("/v1", service), Mount("/v2", handler)]), "handler"),
        (Router([Mount("/v1", service), Route("/any", Dispatcher)]), "/any"),
        (Router([Mount("/v1", service)], default=handler), "handler"),
    ],
)
def test_whatever_may_handle_a_write_is_named(app, name):
    (found,) = bypasses_of(service, inside=app)
    assert found.endswith(name)
