"""One resource has one key, whatever the prefix, nesting, suffix or spelling. These tests start no service."""

# ruff: noqa: F401, F811 -- imported fixtures

import datetime as dt
import decimal
import enum
import functools
import ipaddress
import uuid
from types import SimpleNamespace
from typing import Annotated, NewType

import litestar
import pytest
from django.conf.urls.i18n import i18n_patterns
from django.core import mail
from django.http import HttpResponse
from django.test import Client, override_settings
from django.urls import include, path, re_path
from django.views import View
from fastapi import APIRouter, Depends, FastAPI, Path
from fastapi.testclient import TestClient
from litestar.di import NamedDependency, Provide
from litestar.params import PathParameter
from pydantic import AfterValidator, BeforeValidator, PositiveInt, SecretStr, StringConstraints, create_model
from starlette.applications import Starlette
from starlette.convertors import CONVERTOR_TYPES, Convertor
from starlette.endpoints import WebSocketEndpoint
from starlette.routing import Mount, Route, WebSocketRoute

import synod
from framework.service.routes.route_keys import keys_of, project
from synod.framework.directory import KeyRules, KeyTooLong
from synod.framework.runs import creation_key, run_if_any

ID = "3fa85f64-5717-4562-b3fc-2c963f66afa6"


def handler(mark=None):
    """Return a new function, since two routes with the same handler may share a key."""

    async def function(request=None): ...

    return mark(function) if mark else function


def api(routes):
    """Return an application with routes such as `{"POST /orders/{id}": mark}`."""
    app = FastAPI(openapi_url=None)
    for route, mark in routes.items():
        method, url = route.split()
        app.add_api_route(url, handler(mark), methods=[method])
    return app


def doubts_of(app, **options):
    return synod.Service("shop", app, **options).route_keys()[1]


@pytest.mark.parametrize(
    ("key", "routes", "function", "is_unused"),
    [
        ("/item/{sku}", {"POST /items/{sku}": None}, None, True),
        ("/items/{sku}", {"GET /items/{sku}": None, "POST /login": None}, None, False),
        ("/item/{sku}", {"POST /items/{sku}": synod.unkeyed()}, None, False),
        ("/item/{sku}", {"POST /items/{sku}": None}, "/orders/{id}", True),
        ("/items/{sku}", {"POST /items/{sku}/reserve": None}, None, False),
        ("/items/{sku}", {"POST /api/v2/items/{sku}": None}, None, False),
        ("/items/{sku}", {"POST /items/{sku}": synod.writes()}, None, False),
        ("/orders/{id}", {"POST /items/{sku}": None}, "/orders/{id}", False),
        ("/orders/{order}", {"POST /items/{sku}": None}, "/orders/{id}", False),
        ("/orders/{id}", {"POST /items/{sku}": None}, "/orders/{id}/payment", True),
        ("/item/{sku}", None, None, False),
    ],
)
def test_a_template_that_misses_a_write_is_reported(key, routes, function, is_unused):
    """Without `routes`, the application is a bare ASGI function, whose routes cannot be read."""

    async def bare(scope, receive, send): ...

    service = synod.Service("shop", bare if routes is None else api(routes), key=key)
    if function:

        @service.writes(key=function)
        async def pay(id: str): ...  # noqa: A002

    assert (f"the key template {key} matches no route that writes" in str(service.route_keys()[1])) == is_unused


# -- nesting --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mark", [synod.writes(run_s=120), synod.creates()])
@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"key": "/orders/{id}"}, "/orders/5"),
        ({"keys": {"/orders/{id}": synod.Keyed(key="/carts/{id}")}}, "/carts/5"),
    ],
)
def test_a_mark_keeps_the_key_that_covers_its_path(mark, options, key):
    app = api({"POST /orders/{order_id}/items/{sku}": mark, "POST /orders/{order_id}/pay": None})
    assert keys_of(app, "/orders/5/items/a", "/orders/5/pay", **options) == [key, key]
    assert doubts_of(app, **options) == []


def test_an_entry_of_keys_keeps_the_key_that_covers_its_path():
    keys = {"PUT /orders/{id}/items/{sku}": synod.Keyed(run_s=120)}
    assert keys_of(Starlette(), "PUT /orders/5/items/a", key="/orders/{id}", keys=keys) == ["/orders/5"]


def test_a_key_below_another_one_is_reported_until_it_is_named():
    """Only the application knows whether a chat belongs to its user's data, so both keys stay."""
    routes = {"POST /users/{user}": synod.writes(), "POST /users/{user}/chats/{chat}": synod.writes()}
    assert keys_of(api(routes), "/users/1", "/users/1/chats/2") == ["/users/1", "/users/1/chats/2"]
    (doubt,) = doubts_of(api(routes))
    assert "POST /users/{user}/chats/{chat} has" in doubt
    assert "key='/users/{user}'" in doubt
    routes["POST /users/{user}/chats/{chat}"] = synod.writes(key="/users/{user}/chats/{chat}")
    assert doubts_of(api(routes), key="/users/{user}") == []
    assert keys_of(api(routes), "/users/1/chats/2", key="/users/{user}") == ["/users/1/chats/2"]


def test_a_key_below_the_route_of_a_named_key_is_reported():
    routes = {"POST /shop/orders/{id}": synod.writes("/orders/{id}"), "POST /shop/orders/{o}/items/{i}": synod.writes()}
    (doubt,) = doubts_of(api(routes))
    assert "key='/orders/{o}'" in doubt


def test_a_mark_does_not_inherit_a_key_that_is_longer_than_its_own():
    app = api({"POST /posts/{id}/like": synod.writes()})
    assert keys_of(app, "/posts/5/like", key="/{everything:path}") == ["/posts/5"]


def test_the_root_route_can_have_a_key():
    service = synod.Service("shop", api({"POST /": synod.writes(key="/all")}))
    assert KeyRules(service._keys.decide().published().texts).key_of("POST", "/") == "/all"


# -- prefixes -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("prefix", ["/api/v1", "/shop", "/shops/{shop}"])
@pytest.mark.parametrize("is_mounted", [False, True])
def test_a_named_key_applies_to_its_neighbors_below_a_prefix(prefix, is_mounted):
    inner = api(
        {
            "POST /orders/{id}/items": synod.writes(),
            "POST /orders/{order_id}/items/{sku}": synod.writes(key="/orders/{order_id}"),
        }
    )
    app = FastAPI()
    app.mount(prefix, inner) if is_mounted else app.include_router(inner.router, prefix=prefix)
    start = prefix.format(shop="a")
    assert keys_of(app, f"{start}/orders/5/items", f"{start}/orders/5/items/a") == ["/orders/5"] * 2
    assert doubts_of(app) == []


@pytest.mark.parametrize("prefixes", [("/api/v2", "/api/v10"), ("", "/internal"), ("/app", "/mobile")])
@pytest.mark.parametrize("is_marked", [False, True])
def test_one_router_below_two_prefixes_keeps_the_key_of_the_first(prefixes, is_marked):
    router, app = api({"POST /orders/{id}/pay": synod.writes() if is_marked else None}).router, FastAPI()
    for prefix in reversed(prefixes):
        app.include_router(router, prefix=prefix)
    key = [] if is_marked else [f"{prefix}/orders/{{id}}" for prefix in prefixes]
    assert keys_of(app, *(f"{prefix}/orders/5/pay" for prefix in prefixes), key=key) == [f"{prefixes[0]}/orders/5"] * 2


def test_versions_with_their_own_handlers_share_a_key():
    app = api({"POST /v1/orders/{id}": synod.writes(), "POST /v2/orders/{order_id}/pay": synod.writes()})
    assert keys_of(app, "/v1/orders/5", "/v2/orders/5/pay") == ["/v1/orders/5"] * 2


def test_a_function_and_a_route_below_a_prefix_share_a_key():
    service = synod.Service("shop", api({"POST /api/orders/{id}": synod.writes()}))

    @service.writes(key="/orders/{order}")
    async def pay(order: int): ...

    assert {row.key for row in service.route_keys()[0]} == {"/orders/{order}", "/orders/{id}"}


def test_the_key_of_the_service_reaches_below_a_version_and_a_root_path():
    app = api({"POST /api/v1/orders/{id}/pay": None, "POST /api/v2/orders/{id}/items/{sku}": synod.writes()})
    assert keys_of(app, "/api/v1/orders/5/pay", "/api/v2/orders/5/items/a", key="/orders/{id}") == ["/orders/5"] * 2
    app = api({"POST /orders/{id:int}": None})
    app.root_path = "/shop"
    assert keys_of(app, "/shop/orders/5", "/orders/05", key="/shop/orders/{id}") == ["/shop/orders/5"] * 2


def test_two_named_keys_for_one_path_fail_the_start():
    app = api(
        {
            "POST /shop/orders/{id}/pay": synod.writes(key="/orders/{id}"),
            "POST /shop/orders/{id}/ship": synod.writes(key="/shop/orders/{id}"),
        }
    )
    with pytest.raises(synod.UserError, match=r"/pay has the key .*/ship has the key .*Give them the same key"):
        keys_of(app)


@pytest.mark.parametrize("other", ["/admin/orders/{id}", "/users/{user}/orders/{id}"])
def test_a_second_path_to_what_may_be_the_same_resource_is_reported(other):
    (doubt,) = doubts_of(api({"POST /api/orders/{id}": synod.writes(), f"POST {other}": synod.writes()}))
    assert doubt.startswith(f"POST {other} has the key")
    assert "key='/api/orders/{id}'" in doubt


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("/shop/orders/{order_id}", "/admin/orders/{order_id}"),
        ("/orders/{orderId}", "/orders/cancel/{order_id:int}"),
        ("/category/{category_id}", "/categories/{category_id}"),
    ],
)
def test_paths_that_name_the_same_kind_of_id_are_reported_until_one_key_is_named(first, second):
    routes = {f"POST {first}": synod.writes(), f"POST {second}": synod.writes()}
    (doubt,) = doubts_of(api(routes))
    assert doubt.startswith(f"POST {second} has the key")
    same, separate = doubt.split("'")[1::2]
    for key in (separate, same):
        routes[f"POST {second}"] = synod.writes(key=key)
        assert doubts_of(api(routes)) == []
    assert len({row.key.partition("{")[0] for row in synod.Service("shop", api(routes)).route_keys()[0]}) == 1


def test_an_action_that_the_key_takes_for_an_id_is_reported():
    app = api(dict.fromkeys(["PUT /orders/{order_id}", "POST /orders/cancel/{order_id}", "POST /orders/import"]))
    (doubt,) = doubts_of(app, key="/orders/{order_id}")
    assert doubt.startswith("POST /orders/cancel/{order_id} has the key /orders/cancel and")
    assert "key='/orders/{order_id}'" in doubt


def test_one_id_for_different_resources_is_not_reported():
    urls = ["/users/{user_id}", "/carts/{user_id}", "/films/{a}/notes/{note_id}", "/posts/{a}/notes/{note_id}"]
    assert doubts_of(api({f"POST {url}": synod.writes() for url in [*urls, "/packages/{a}/{version}"]})) == []


def test_a_version_parameter_in_a_key_is_reported():
    (doubt,) = doubts_of(api({"POST /api/{version}/orders/{id}/pay": synod.writes()}))
    assert "key='/api/orders/{id}'" in doubt
    assert doubts_of(api({"POST /api/{version}/orders/{id}/pay": synod.writes("/api/orders/{id}")})) == []


def test_one_router_with_different_dependencies_keeps_its_keys():
    """The dependencies may select different databases."""
    router, app = api({"POST /orders/{id}": synod.writes()}).router, FastAPI()
    for region in ("eu", "us"):
        app.include_router(router, prefix=f"/{region}", dependencies=[Depends(handler())])
    assert keys_of(app, "/eu/orders/5", "/us/orders/5") == ["/eu/orders/5", "/us/orders/5"]
    assert len(doubts_of(app)) == 1


def test_different_resources_keep_their_keys_without_a_doubt():
    urls = ["/shop/items/{id}", "/blog/items/{id}", "/posts/{a}/notes/{b}", "/films/{a}/notes/{b}", "/docs/no-{id}"]
    app = api({f"POST {url}": synod.writes() for url in urls} | {"POST /shop/items/{id}/x": synod.writes("/x/{id}")})
    requests = [url.format(id=5, a=1, b=2) for url in urls]
    assert keys_of(app, *requests, "/shop/items/5/x") == [*requests, "/x/5"]
    assert doubts_of(app) == []


# -- suffixes -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("declared", ["key", "typed key", "mark", "keys"])
@pytest.mark.parametrize(
    "suffixes", [(":like", ":unlike"), (".json", ""), (".{format}", ""), (".{ext}", "/"), (":{action}", ";edit")]
)
def test_a_suffix_is_not_part_of_the_key(declared, suffixes):
    urls = [f"/posts/{{post}}{suffix}" for suffix in suffixes]
    app = api({f"POST {url}": synod.writes() if declared == "mark" else None for url in urls})
    options = {
        "key": {"key": "/posts/{id}"},
        "typed key": {"key": "/posts/{id:int}"},
        "mark": {},
        "keys": {"keys": {f"POST {url}": synod.Keyed() for url in urls}},
    }[declared]
    requests = [url.format(post=5, format="xml", ext="xml", action="pin") for url in urls]
    assert keys_of(app, *requests, **options) == ["/posts/5"] * 2


def test_a_suffix_that_all_routes_share_stays_in_the_key():
    app = api({"PUT /files/{name}.{ext}": None, "DELETE /files/{name}.{ext}": None})
    assert keys_of(app, "PUT /files/a.txt", "DELETE /files/a.png", key="/files/{f}") == ["/files/a.txt", "/files/a.png"]


def test_the_order_of_the_routes_decides_what_is_a_suffix():
    app = api({"POST /hosts/{name}": None, "POST /hosts/{name}.json": None})
    assert keys_of(app, "/hosts/a.json", key="/hosts/{name}") == ["/hosts/a.json"]


def test_an_action_after_a_path_parameter_is_not_part_of_the_key():
    app = api({f"POST /files/{{name:path}}{end}": None for end in (":copy", "/move", "")})
    requests = "/files/a/b:copy", "/files/a/b/move", "/files/a//b/"
    assert keys_of(app, *requests, key="/files/{name:path}") == ["/files/a/b"] * 3


def test_a_key_with_a_suffix_has_the_same_limit():
    with pytest.raises(KeyTooLong):
        keys_of(api({"POST /posts/{post}:like": synod.writes()}), f"/posts/{'ü' * 600}:like")


# -- spellings ------------------------------------------------------------------------------------------


class Size(enum.IntEnum):
    LARGE = 3


def without_prefix(text):
    if not text.startswith("ord_"):
        raise ValueError(text)
    return text[4:]


@pytest.mark.parametrize(
    ("annotation", "spellings"),
    [
        (int, ["100", "0100", "+100", "100.0", "1_00", " 100", "100\n"]),
        (int, ["0", "-0"]),
        (NewType("OrderId", int), ["7", "07"]),
        (PositiveInt, ["7", "07"]),
        (int | uuid.UUID, [ID, ID.upper()]),
        (uuid.UUID, [ID, ID.upper(), ID.replace("-", ""), f"{{{ID}}}", f"urn:uuid:{ID}"]),
        (float, ["1.5", "1.50", "15e-1"]),
        (float, ["NaN", "nan"]),
        (decimal.Decimal, ["100", "100.00", "1e2"]),
        (decimal.Decimal, ["1E+999999", "10e999998"]),
        (bool, ["true", "1", "YES", "on"]),
        (dt.date, ["2026-01-02", "2026-01-02T00:00:00"]),
        (dt.datetime, ["2026-01-02T03:00:00Z", "2026-01-02T04:00:00+01:00"]),
        (dt.timedelta, ["PT90S", "PT1M30S"]),
        (Size, ["3", "03"]),
        (ipaddress.IPv6Address, ["::1", "0::0:1"]),
        (Annotated[str, StringConstraints(to_lower=True)], ["ann", "Ann"]),
        (Annotated[str, AfterValidator(str.upper)], ["EUR", "eur"]),
        (str, ["007"]),
        (int, ["rejected"]),
        (SecretStr, ["hidden"]),
        (Annotated[int, BeforeValidator(without_prefix)], ["ord_17"]),
    ],
)
def test_the_key_follows_the_value_that_fastapi_parses(annotation, spellings):
    """The first spelling is the usual one, and its key is the plain path."""
    app = FastAPI(openapi_url=None)

    @app.post("/things/{id}/edit")
    @synod.writes()
    async def edit(id: annotation): ...  # noqa: A002

    assert set(keys_of(app, *(f"/things/{one}/edit" for one in spellings))) == {f"/things/{spellings[0]}"}


@pytest.mark.parametrize("key", ["/orders/{id}", "/orders/{id:int}", "/{kind}/{id}"])
def test_a_parameter_that_only_a_dependency_declares_has_one_key(key):
    def load(number: Annotated[int, Path(alias="order_id")]): ...

    def authorize(order: Annotated[None, Depends(load)]): ...

    router, app = APIRouter(prefix="/orders/{order_id}", dependencies=[Depends(authorize)]), FastAPI()
    router.post("/pay")(handler())
    app.include_router(router)
    assert keys_of(app, "/orders/05/pay", "/orders/+5/pay", key=key) == ["/orders/5"] * 2


def test_an_untyped_route_shares_the_spelling_of_a_typed_one():
    """Otherwise the same uppercase id would have one key in each route."""
    app = api({"POST /orders/{id:uuid}/pay": synod.writes(), "POST /orders/{order}/ship": synod.writes()})
    assert keys_of(app, f"/orders/{ID.upper()}/pay", f"/orders/{ID.upper()}/ship") == [f"/orders/{ID}"] * 2


def test_starlette_convertors_decide_the_spelling(monkeypatch):
    class Code(Convertor):
        regex = "[a-zA-Z]+"
        convert = to_string = staticmethod(str.upper)

    monkeypatch.setitem(CONVERTOR_TYPES, "code", Code())
    route = Route("/rates/{code:code}/{rate:float}", handler(synod.writes()), methods=["POST"])
    app = Starlette(routes=[Mount("/banks/{bank:int}", routes=[route])])
    assert keys_of(app, "/banks/01/rates/eur/1.10") == ["/banks/1/rates/EUR/1.1"]


def test_litestar_types_and_annotations_decide_the_spelling():
    async def load(who: Annotated[uuid.UUID, PathParameter(name="user")]) -> None: ...

    @litestar.post("/chats/{chat:int}")
    async def chat() -> None: ...

    @litestar.post("/users/{user:str}", dependencies={"found": Provide(load)})
    async def user(found: NamedDependency[None]) -> None: ...

    app = litestar.Litestar([chat, user], openapi_config=None, logging_config=None)
    found = keys_of(app, "/chats/-0_1", f"/users/{ID.upper()}", key=["/chats/{id}", "/users/{id}"])
    assert found == ["/chats/-1", f"/users/{ID}"]


def test_a_typed_template_decides_the_spelling_if_the_routes_cannot_be_read():
    async def app(scope, receive, send): ...

    assert keys_of(app, "/orders/05/pay", key="/orders/{id:int}") == ["/orders/5"]


# -- Django ---------------------------------------------------------------------------------------------


def test_django_routes_have_marks_converters_and_suffixes(project):
    class Order(View):
        def get(self, request, pk): ...

        @synod.writes()
        def put(self, request, pk): ...

    app, urls = project
    orders = [
        path("<int:pk>/", Order.as_view()),
        path("<int:pk>/pay", handler(synod.writes())),
        re_path(r"^(?P<pk>[^/.]+)\.(?P<format>[a-z0-9]+)/?$", handler(synod.writes())),
    ]
    urls.urlpatterns = [path("orders/", include(orders)), *i18n_patterns(path("orders/", include(orders)))]
    requests = "PUT /orders/05/", "/orders/5/pay", "/orders/05.json", "/de/orders/5/pay"
    assert keys_of(app, *requests) == ["/orders/5"] * 4
    assert keys_of(app, "GET /orders/5/", "GET /orders/5/pay") == [None, None]
    assert doubts_of(app) == []


def test_marks_and_types_are_read_from_django_ninja_and_below_api_view(project):
    """The views have the shape that these libraries give them: the handler is only in a closure."""
    model = create_model("PathParams", order_id=(int, ...))
    model.__ninja_param_source__ = "path"
    operation = SimpleNamespace(methods=["POST"], view_func=handler(synod.writes()), models=[model])
    holder, decorated = SimpleNamespace(operations=[operation]), handler(synod.writes("/orders/{pk}"))

    def ninja_view(request):
        return holder.operations

    ninja_view.__module__ = "ninja.operation"
    api_view = type("WrappedAPIView", (View,), {"post": lambda _, request: decorated(request)}).as_view()
    app, urls = project
    urls.urlpatterns = [path("orders/<order_id>/pay", ninja_view), path("gifts/<pk>", api_view)]
    assert keys_of(app, "/orders/05/pay", "/gifts/5", "PUT /gifts/5") == ["/orders/5", "/orders/5", None]


def test_the_documentation_of_django_ninja_is_not_a_write(project):
    """Otherwise `synod routes --check` would fail for every project that uses the library."""
    view = handler()
    view.__module__ = "ninja.openapi.views"
    app, urls = project
    urls.urlpatterns = [path("api/docs", functools.partial(view, api=None))]
    rows, _ = synod.Service("shop", app, key="/orders/{id}").route_keys()
    assert [row.method for row in rows] == ["GET"]


@pytest.mark.parametrize("is_test", [True, False])
def test_djangos_test_client_gets_keys_and_production_gets_no_pretended_ones(project, monkeypatch, is_test):
    def show(request, pk=None):
        run = run_if_any()
        return HttpResponse(run and f"{run.key} {run.idempotency_key}")

    app, urls = project
    urls.urlpatterns = [path("orders/<int:pk>/pay", show), path("orders/", show)]
    service = synod.Service("shop", app, key="/orders/{id}", keys={"POST /orders": synod.creates()})
    monkeypatch.setattr(synod, "service_under_test", service, raising=False)
    monkeypatch.setattr(mail, "outbox", [], raising=False)
    if not is_test:
        monkeypatch.delattr(mail, "outbox")
    middleware = ["synod.service.django_test_keys"]
    with override_settings(ASGI_APPLICATION="synod.service_under_test", MIDDLEWARE=middleware):
        client = Client(headers={"Idempotency-Key": "a"})
        responses = [client.post("/orders/05/pay"), client.post("/orders/"), client.get("/orders/5/pay")]
    expected = ["/orders/5 a", f"{creation_key('/orders', 'a')} a", "None"] if is_test else ["None"] * 3
    assert [response.content.decode() for response in responses] == expected


def test_the_script_name_of_django_is_not_part_of_the_key(project):
    app, urls = project
    urls.urlpatterns = [path("orders/<int:pk>", handler(synod.writes()))]
    with override_settings(FORCE_SCRIPT_NAME="/shop"):
        assert keys_of(app, "/shop/orders/05", "/orders/5") == ["/orders/5"] * 2


def test_unusual_django_patterns_do_not_disturb_other_writes(project):
    app, urls = project
    urls.urlpatterns = [
        path("a/<int:pk>/", include([path("b/<int:pk>", handler())])),
        re_path(r"^c/(\w+)/(?P<again>\1)$", handler()),
        re_path(r"^d/(?:page-(?P<page>\d+)/)?$", handler()),
        re_path(r"^e/\{(?P<name>one|two)\}$", handler()),
        re_path(r"", handler()),
    ]
    assert keys_of(app, "/a/1/b/2", "/c/x/x", "/z", "/a/1", key="/a/{id}") == ["/a/1", None, None, "/a/1"]


def test_a_django_pattern_that_is_not_a_template_cannot_have_a_mark(project):
    app, urls = project
    urls.urlpatterns = [re_path(r"^orders?/(\d+)$", handler(synod.writes()))]
    with pytest.raises(synod.UserError, match=r"cannot derive a key from .*orders\?"):
        keys_of(app)


def test_a_urlconf_that_cannot_be_read_is_reported(project, caplog):
    assert keys_of(project[0], "/orders/5", key="/orders/{id}") == ["/orders/5"]
    assert "cannot read Django's URLconf" in caplog.text


# -- mistakes -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("framework", ["fastapi", "starlette", "litestar"])
def test_a_mark_on_a_websocket_fails_the_start(framework):
    class Talk(WebSocketEndpoint):
        on_receive = handler(synod.writes())

    @litestar.websocket("/chats/{chat:str}")
    @synod.writes()
    async def talk(socket: litestar.WebSocket) -> None: ...

    router, fastapi = APIRouter(), FastAPI()
    router.websocket("/{chat}")(handler(synod.writes()))
    fastapi.include_router(router, prefix="/chats")
    app = {
        "fastapi": fastapi,
        "starlette": Starlette(routes=[WebSocketRoute("/chats/{chat}", Talk)]),
        "litestar": litestar.Litestar([talk], openapi_config=None, logging_config=None),
    }[framework]
    with pytest.raises(synod.UserError, match=r"websocket route /chats/\{chat\} cannot have a key"):
        keys_of(app, key="/items/{sku}")


@pytest.mark.parametrize(
    ("mark", "message"),
    [
        (synod.writes(), r"POST /orders has no parameter.*synod\.creates"),
        (synod.writes(key="/orders/{id}"), "its path has no parameter 'id'"),
        (synod.writes(key="orders"), "a key is a path"),
    ],
)
def test_a_mark_that_gives_no_key_fails_the_start(mark, message):
    with pytest.raises(synod.UserError, match=message):
        keys_of(api({"POST /orders": mark}))


def test_an_application_needs_no_key():
    """That holds whatever its methods, and also if it has no routes, or if they cannot be read."""
    for app in (api({"GET /usage": None, "POST /usage": None}), api({}), lambda _scope, _receive, _send: None):
        assert keys_of(app, "GET /usage", "POST /usage") == [None, None]


@pytest.mark.parametrize(
    "keys",
    [
        {"POST /login": None},
        {"/orders": synod.creates()},
        {"POST /a key=/b": synod.unkeyed()},
        {"POST /{a:day}": synod.unkeyed()},
    ],
)
def test_invalid_keys_are_rejected_by_the_constructor(keys):
    with pytest.raises(synod.UserError):
        synod.Service("shop", Starlette(), keys=keys)


def test_an_unkeyed_catch_all_takes_no_key_from_the_routes_before_it():
    app = api({"POST /users/login": synod.unkeyed(), "POST /users/{id}": None, "POST /{rest:path}": synod.unkeyed()})
    assert keys_of(app, "/users/login", "/users/5", "/other", key="/users/{id}") == [None, "/users/5", None]


@pytest.mark.parametrize("template", ["{a}-{b}", "{a}{b}", "{a}({b})", "{a:path}/-/{b:path}", "{a:float}-{b}"])
@pytest.mark.parametrize("text", ["x-y", "x-y-", "x-y-z", "xy", "x(y)", "x(y()", "x/-/y/-/z", "x/-/-/y", "1.5-y-"])
def test_parameters_that_share_a_segment_match_as_in_starlette(template, text):
    """Otherwise a later route would run with the key of this one."""
    router = APIRouter(prefix="/r")
    router.post(f"/{template}")(synod.writes(key="/pair/{a}")(lambda a, b: f"/pair/{a}"))
    router.post("/{slug:path}")(synod.writes(key="/slug/{slug}")(lambda slug: f"/slug/{slug}"))
    app = FastAPI()
    app.include_router(router)
    assert keys_of(app, f"/r/{text}") == [TestClient(app).post(f"/r/{text}").json()]
