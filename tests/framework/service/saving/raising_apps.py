"""Applications whose exception handlers or middleware respond to every failure with a status below 400.

Each has the routes `POST /items/{sku}/NAME` for the names that its function returns. They all run `site.plan`.
"""

import asyncio

import fastapi
import flask
import flask.views
import litestar
import litestar.di
import litestar.exceptions
import starlette.exceptions
from a2wsgi import WSGIMiddleware
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.template.response import SimpleTemplateResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from django.views import View
from starlette.applications import Starlette
from starlette.endpoints import HTTPEndpoint
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route

HIDDEN = "hidden"


class Closed(Exception):
    """An error of the application. Its attribute does not make it a response."""

    status_code = 200


class Site:
    """What the views do, and how a framework raises a status. `urls` is Django's module of routes."""

    plan = http_error = None

    def __init__(self, urls=None):
        self.urls = urls

    def run(self):
        asyncio.run(self.plan())


def hide(*_):
    return PlainTextResponse(HIDDEN)


def hiding_asgi(app):
    """Middleware that replaces every exception, and every response other than a success or a redirect."""

    async def middleware(scope, receive, send):
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        messages = []

        async def keep(message):
            messages.append(message)

        try:
            await app(scope, receive, keep)
        except Exception:  # noqa: BLE001 -- middleware that hides every error
            messages.clear()
        if not messages or messages[0]["status"] >= 400:
            await hide()(scope, receive, send)
            return
        for message in messages:
            await send(message)

    middleware.app = app
    return middleware


async def hiding_dispatch(request, call_next):
    try:
        response = await call_next(request)
    except Exception:  # noqa: BLE001 -- middleware that hides every error
        return hide()
    return hide() if response.status_code >= 400 else response


class HidingRoute(fastapi.routing.APIRoute):
    def get_route_handler(self):
        handle = super().get_route_handler()

        async def hiding(request):
            try:
                return await handle(request)
            except Exception as error:
                if isinstance(error, fastapi.HTTPException) and error.status_code < 400:
                    raise
                return hide()

        return hiding


STARLETTE_OPTIONS = {
    "handler": {"exception_handlers": {Closed: hide, 401: hide, 402: hide}},
    "last_handler": {"exception_handlers": {Exception: hide, 401: hide, 402: hide}},
    "asgi": {"middleware": [Middleware(hiding_asgi)]},
    "dispatch": {"middleware": [Middleware(BaseHTTPMiddleware, dispatch=hiding_dispatch)]},
    "route": {},
}


def in_fastapi(site, way):
    site.http_error = fastapi.HTTPException
    api = fastapi.FastAPI(**STARLETTE_OPTIONS[way])
    router = fastapi.APIRouter(route_class=HidingRoute if way == "route" else fastapi.routing.APIRoute)

    async def plan():
        await site.plan()

    async def plan_at_exit():
        yield
        await site.plan()

    router.post("/async")(plan)
    router.post("/def")(site.run)
    router.post("/dependency", dependencies=[fastapi.Depends(plan)])(lambda: None)
    names = ["async", "def", "dependency"]
    if way != "route":
        router.post("/exit", dependencies=[fastapi.Depends(plan_at_exit, scope="function")])(lambda: None)
        names.append("exit")
    api.include_router(router, prefix="/items/{sku}")
    return api, names


def in_starlette(site, way):
    site.http_error, options = starlette.exceptions.HTTPException, STARLETTE_OPTIONS[way]

    async def view(request):
        await site.plan()
        return PlainTextResponse("done")

    class Endpoint(HTTPEndpoint):
        async def post(self, request):
            return await view(request)

    class Plain:
        async def __call__(self, scope, receive, send):
            await (await view(None))(scope, receive, send)

    routes = [
        Route("/async", view, methods=["POST"]),
        Route("/def", lambda _: site.run() or PlainTextResponse("done"), methods=["POST"]),
        Route("/class", Endpoint, middleware=options.get("middleware")),
        Route("/plain", Plain(), methods=["POST"]),
        Mount("/mounted_plain", Plain()),
        Mount("/mounted", Starlette(routes=[Route("/view", view, methods=["POST"])], **options)),
    ]
    names = ["async", "def", "class", "plain", "mounted_plain/view", "mounted/view"]
    return Starlette(routes=[Mount("/items/{sku}", routes=routes)], **options), names


def in_litestar(site, way):
    site.http_error = lambda status: litestar.exceptions.HTTPException(status_code=status)

    async def plan() -> None:
        await site.plan()

    async def guard(connection, handler):
        await site.plan()

    class Items(litestar.Controller):
        path = "/items/{sku:str}"

        @litestar.post("/async")
        async def in_loop(self) -> None:
            await site.plan()

        @litestar.post("/def", sync_to_thread=True)
        def in_thread(self) -> None:
            site.run()

        @litestar.post("/dependency", dependencies={"done": litestar.di.Provide(plan)})
        async def dependent(self, done: litestar.di.NamedDependency[None]) -> None: ...

        @litestar.post("/guard", guards=[guard])
        async def guarded(self) -> None: ...

    handlers = dict.fromkeys([Closed, 401, 402], lambda *_: litestar.Response(HIDDEN, status_code=200))
    options = {"exception_handlers": handlers} if way == "handler" else {"middleware": [hiding_asgi]}
    return litestar.Litestar([Items], logging_config=None, **options), ["async", "def", "dependency", "guard"]


def flask_error(status):
    try:
        flask.abort(flask.redirect("/next", status) if status < 400 else flask.Response(status=status))
    except Exception as error:  # noqa: BLE001 -- `abort` can only raise it
        return error


def in_flask(site, way):
    site.http_error = flask_error
    api, items = flask.Flask(__name__), flask.Blueprint("items", __name__, url_prefix="/items/<sku>")

    class Item(flask.views.MethodView):
        def post(self, sku):
            return site.run() or "done"

    async def in_loop(sku):
        return await site.plan() or "done"

    items.add_url_rule("/def", "def", lambda sku: site.run() or "done", methods=["POST"])
    items.add_url_rule("/async", "async", in_loop, methods=["POST"])
    items.add_url_rule("/class", view_func=Item.as_view("class"))
    items.add_url_rule("/hook", "hook", lambda sku: "done", methods=["POST"])
    items.before_request(lambda: site.run() if flask.request.endpoint == "items.hook" else None)
    api.register_blueprint(items)
    inner = api.wsgi_app

    def hiding_wsgi(environ, start_response):
        response = flask.Response.from_app(inner, environ)
        return (flask.Response(HIDDEN) if response.status_code >= 400 else response)(environ, start_response)

    def without_scope(environ, start_response):
        del environ["asgi.scope"]
        return api(environ, start_response)

    names = ["def", "async", "class", "hook"]
    if way == "wsgi":
        api.wsgi_app = hiding_wsgi
        return api, names
    api.register_error_handler(Closed, lambda _: HIDDEN)
    api.after_request(lambda response: flask.Response(HIDDEN) if response.status_code >= 400 else response)
    return (WSGIMiddleware(without_scope) if way == "bridge" else api), names


class HidingExceptions(MiddlewareMixin):
    def process_exception(self, request, exception):
        return HttpResponse(HIDDEN)


class HidingResponses(MiddlewareMixin):
    def process_response(self, request, response):
        return HttpResponse(HIDDEN) if response.status_code >= 400 else response


def in_django(site, way):
    async def in_loop(request, sku):
        return await site.plan() or HttpResponse("done")

    class Item(View):
        async def post(self, request, sku):
            return await in_loop(request, sku)

    class Page(SimpleTemplateResponse):
        rendered_content = property(lambda _: site.run() or "done")

    views = {
        "def": lambda request, sku: site.run() or HttpResponse("done"),
        "async": in_loop,
        "class": Item.as_view(),
        "template": lambda request, sku: Page(""),
    }
    site.urls.urlpatterns = [path(f"items/<sku>/{name}", view) for name, view in views.items()]
    settings.MIDDLEWARE = [f"{__name__}.{'HidingResponses' if 'response' in way else 'HidingExceptions'}"]
    return WSGIHandler() if "wsgi" in way else ASGIHandler(), list(views)


WAYS = {
    in_fastapi: ["handler", "last_handler", "asgi", "dispatch", "route"],
    in_starlette: ["handler", "last_handler", "asgi", "dispatch"],
    in_litestar: ["handler", "asgi"],
    in_flask: ["handler", "wsgi", "bridge"],
    in_django: ["exception", "response", "wsgi_exception", "wsgi_response"],
}
