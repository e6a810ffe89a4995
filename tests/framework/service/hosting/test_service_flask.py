"""Flask and other WSGI applications as services: their keys, their state, and the threads that run their views."""

import asyncio
import contextlib
import io
import itertools
import logging
import sqlite3
import threading
import uuid

import httpx2
import pytest
from a2wsgi import WSGIMiddleware
from asgiref.wsgi import WsgiToAsgi
from flask import Blueprint, Flask, Response, request, send_file, stream_with_context, url_for
from flask.views import MethodView
from starlette.testclient import TestClient
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.routing import BaseConverter

import synod
from client.client_systems import wait_until
from framework.service_kinds import WithKeys, WithTables, both_kinds
from synod.framework.service.hosting import _wsgi

ID = str(uuid.UUID(int=0xABCDEF))


class Lowercase(BaseConverter):
    def to_python(self, value):
        return value.lower()


@pytest.fixture
def api():
    return Flask(__name__, static_folder=None)


@pytest.fixture
async def serve(local_hosts, unique):
    """Return a function that starts an instance, and returns its client. The client has the service as `service`."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(app, **options):
            if not isinstance(app, synod.Service):
                app = synod.Service(unique, app, cell=local_hosts, **{"key": "/items/{sku}", "state": True, **options})
            client = httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://outside")
            client.service = await stack.enter_async_context(app)
            return await stack.enter_async_context(client)

        yield start


@pytest.fixture
def items(kind, api, local_hosts, unique):
    """The application `api` in a service of either kind."""
    return kind(api, unique, cell=local_hosts)


def count(**_):
    state = synod.state()
    state["count"] = state.get("count", 0) + 1
    return {"key": synod.current_run().key, "count": state["count"]}


@pytest.mark.parametrize("is_marked", [False, True])
@pytest.mark.parametrize(
    ("variable", "spellings", "key"),
    [
        ("<int:sku>", ["7", "007", "\u0667"], "7"),
        ("<int(signed=True):sku>", ["-7", "-07"], "-7"),
        ("<float:sku>", ["2.0", "02.00"], "2"),
        ("<uuid:sku>", [ID, ID.upper()], ID),
        ("<path:sku>", ["a/b", "a%2Fb"], "a/b"),
        ("<any(red, blue):sku>", ["red", "%72ed"], "red"),
        ("<lower:sku>", ["Été 茶", "éTÉ 茶"], "été 茶"),
    ],
)
async def test_each_value_of_a_converter_has_one_key(api, serve, variable, spellings, key, is_marked):
    """Writes, reads and `state_of` agree on the key."""
    api.url_map.converters["lower"] = Lowercase
    api.add_url_rule(f"/items/{variable}", "read", lambda sku: dict(synod.state()))
    api.post(f"/items/{variable}")(synod.writes()(lambda sku: count()) if is_marked else count)
    client = await serve(api, key=() if is_marked else "/items/{sku:path}" if "/" in key else "/items/{sku}")
    for number, spelling in enumerate(spellings, 1):
        assert (await client.post(f"/items/{spelling}")).json() == {"key": f"/items/{key}", "count": number}
        assert (await client.get(f"/items/{spelling}")).json() == {"count": number}
    assert await client.service.state_of(f"/items/{key}") == {"count": len(spellings)}


@pytest.mark.parametrize("middleware", ["outside", "inside", "closure", "mount"])
def test_blueprints_and_class_based_views_are_read_through_middleware(api, middleware):
    @synod.writes()
    class Order(MethodView):
        def get(self, order): ...
        def put(self, order): ...
        @synod.unkeyed()
        def post(self, order): ...

    orders = Blueprint("orders", __name__, url_prefix="/orders")
    orders.add_url_rule("/<int:order>", view_func=Order.as_view("order"))
    orders.post("/")(synod.creates()(lambda: ""))
    api.register_blueprint(orders)
    inner, prefix = api.wsgi_app, "/shop" if middleware == "mount" else ""
    api.wsgi_app = {
        "inside": ProxyFix(inner),
        "closure": lambda environ, start: inner(dict(environ), start),
        "mount": DispatcherMiddleware(Response(status=404), {"/shop": inner}),
    }.get(middleware, inner)
    service = synod.Service("shop", ProxyFix(api) if middleware == "outside" else api)
    assert {route[:3] for route in service.route_keys()[0]} == {
        ("POST", f"{prefix}/orders", "creates"),
        ("GET", f"{prefix}/orders/{{order:int}}", "read"),
        ("PUT", f"{prefix}/orders/{{order:int}}", "writes"),
        ("POST", f"{prefix}/orders/{{order:int}}", "unkeyed"),
    }
    assert service.config is api.config


async def test_routes_match_as_in_flask(api, serve):
    """A literal route wins whatever its position, and `Flask.root_path` is not a URL prefix."""
    api.root_path = "/items"
    api.post("/items/<sku>")(count)
    api.post("/items/search")(synod.unkeyed()(lambda: "found"))
    client = await serve(api)
    assert (await client.post("/items/a")).json()["key"] == "/items/a"
    assert not [name for name in (await client.post("/items/search")).headers if "token" in name]


async def test_keys_run_concurrently_and_forwarded_writes_are_applied_once(api, serve):
    barrier = threading.Barrier(12, timeout=30)

    @api.post("/items/<sku>")
    def meet(sku):
        barrier.wait()
        return {**count(), "seen": [sku, request.args["q"], request.json]}

    for client in [await serve(api), await serve(api)]:
        posts = [client.post(f"/items/茶{n}?q=é", json=n, headers={"Idempotency-Key": "k"}) for n in range(12)]
        assert [response.json() for response in await asyncio.gather(*posts)] == [
            {"key": f"/items/茶{n}", "count": 1, "seen": [f"茶{n}", "é", n]} for n in range(12)
        ]


@pytest.mark.parametrize("how", ["timeout", "cancel"])
async def test_a_key_is_held_until_the_thread_of_its_view_ends(api, serve, how):
    runs, release = [], threading.Event()
    api.post("/items/<sku>")(count)
    api.post("/items/<sku>/now")(synod.writes(busy="refuse")(lambda sku: ""))

    @api.post("/items/<sku>/slow")
    @synod.writes(run_s=1 if how == "timeout" else 60)
    def slow(sku):
        count()
        runs.append(synod.current_run())
        release.wait(30)
        runs[0].check()

    client = await serve(api)
    first = asyncio.create_task(client.post("/items/a/slow"))
    await wait_until(lambda: runs, "the view")
    if how == "cancel":
        first.cancel()
    await wait_until(lambda: runs[0].loss, "the cancellation")
    assert (await client.post("/items/a/now")).status_code == 409
    release.set()
    assert (await client.post("/items/a")).json()["count"] == 1
    assert first.cancelled() or (await first).status_code == 504


@both_kinds
async def test_a_request_that_gets_no_thread_is_not_applied(kind, api, serve, local_hosts, unique, monkeypatch):
    entered, release = [], threading.Event()
    api.post("/items/<sku>")(lambda sku: [entered.append(sku), release.wait(30)])
    client = await serve(kind(api, unique, cell=local_hosts, wsgi_threads=1).service)
    first = asyncio.create_task(client.post("/items/a"))
    await wait_until(lambda: entered, "the view")
    with monkeypatch.context() as patch:
        patch.setattr(_wsgi, "THREAD_WAIT_S", 0.01)
        response = await client.post("/items/b")
    release.set()
    assert (response.status_code, response.json()["applied"]) == (503, "no")
    await asyncio.gather(first, client.post("/items/c"))
    assert entered == ["a", "c"]


@pytest.mark.parametrize(
    ("kind", "how"),
    [(WithKeys, "replace"), *itertools.product([WithKeys, WithTables], ["save", "cancel", "disconnect"])],
)
async def test_a_stream_frees_its_thread_when_its_request_ends(kind, api, serve, local_hosts, unique, how):
    ends, sent, incoming = [], [], asyncio.Queue()
    items = kind(api, unique, cell=local_hosts, wsgi_threads=1)
    mark = (lambda view: view) if kind.has_tables else synod.writes(busy="replace", wait_s=30)
    api.post("/items/<sku>")(mark(lambda sku: {"count": items.bump_blocking()}))

    @api.post("/items/<sku>/stream")
    def stream(sku):
        asyncio.run(items.item())["n"] = object() if how == "save" else 10
        try:
            while not ends:
                yield "part" * 1000
        except GeneratorExit:
            ends.append("closed")

    async def send(message):
        sent.append({**message, "body": b""})

    client = await serve(items.service)
    scope = {"type": "http", "http_version": "1.1", "method": "POST", "path": "/items/a/stream", "headers": []}
    incoming.put_nowait({"type": "http.request"})
    task = asyncio.create_task(client.service(scope, incoming.get, send))
    await wait_until(lambda: sent, "the response")
    if how == "cancel":
        task.cancel()
    elif how == "disconnect":
        incoming.put_nowait({"type": "http.disconnect"})
    try:
        async with asyncio.timeout(20):
            if how == "replace":
                await client.post("/items/a")
            await asyncio.wait([task])
    except TimeoutError:
        ends.append("still running")
    await asyncio.gather(task, return_exceptions=True)
    assert (await client.post("/items/a")).json()["count"] == {"save": 1, "replace": 12}.get(how, 11)
    assert (sent[0]["status"], ends) == (500 if how == "save" else 200, ["closed"])


@both_kinds
async def test_a_stream_waits_for_its_saves(items, api, serve):
    """A save never reads state that the thread is changing, and `call_on_close` runs after the last save."""
    stored = []

    def read():
        stored.append(asyncio.run(items.stored()))

    def parts():
        yield str(items.bump_blocking())
        read()
        yield request.method + str(asyncio.run(items.bump_in_stream()))

    @api.post("/items/<sku>")
    def stream(sku):
        response = Response(stream_with_context(parts()))
        response.call_on_close(read)
        return response

    client = await serve(items.service)
    assert (await client.post("/items/a")).text == "1POST2"
    assert stored == [{"n": 1}, {"n": 2}]


@pytest.mark.parametrize("path", ["/items/a", "/uploads/a"])
async def test_a_chunked_upload_arrives_whole_or_is_refused(api, serve, path):
    async def chunks(number):
        for _ in range(number):
            yield b"x" * 100_000

    api.config["MAX_CONTENT_LENGTH"] = 2_000_000
    api.post(path)(lambda: [len(request.get_data()), request.headers["X-User"]])
    client = await serve(api)
    response = await client.post(path, content=chunks(15), headers={"X-User": "proxy", "X_User": "client"})
    assert response.json() == [1_500_000, "proxy"]
    refused = await client.post(path, content=chunks(21))
    assert (refused.status_code, refused.json()["applied"]) == (413, "no")


async def test_a_view_writes_through_fenced(api, serve, tmp_path):
    """Flask turns a refusal into its own 500, but the caller gets synod's response."""

    @api.post("/items/<sku>")
    def reserve(sku):
        with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as database, synod.fenced(database) as write:
            if not write.is_repeat:
                write.answer = str(uuid.uuid4())
        return write.answer

    client = await serve(api, state=False, fenced=True)
    first, again, other = [await client.post("/items/a", json=n, headers={"Idempotency-Key": "k"}) for n in (1, 1, 2)]
    assert (first.status_code, again.text, other.status_code) == (200, first.text, 422)


async def test_views_call_keyed_functions(api, serve, unique, local_hosts):
    service = synod.Service(unique, api, key="/items/{sku}", state=True, atomic=False, cell=local_hosts)

    @service.writes(key="/wallets/{user}")
    async def charge(user: str):
        return count()

    api.post("/items/<sku>")(lambda sku: [asyncio.run(charge("u"))["count"], count()["count"]])

    @api.put("/items/<sku>")
    async def buy(sku):
        return [(await charge("u"))["count"], count()["count"]]

    client = await serve(service)
    assert [(await client.post("/items/a")).json(), (await client.put("/items/b")).json()] == [[1, 1], [2, 1]]


@both_kinds
async def test_a_plain_wsgi_application_can_replace_its_status_and_be_retried(kind, serve, local_hosts, unique):
    def app(environ, start_response):
        start_response("200 OK", [])
        if environ["QUERY_STRING"]:
            start_response("500 Error", [], (ValueError, ValueError(), None))
        return [b"count ", b"%d" % items.bump_blocking()]

    items = kind(app, unique, cell=local_hosts)
    client = await serve(items.service)
    assert (await client.post("/items/a?fail")).status_code == 500
    for _ in range(2):
        assert (await client.post("/items/a", headers={"Idempotency-Key": "k"})).text == "count 1"


@pytest.mark.parametrize(("wrap", "key"), [(ProxyFix, "7"), (WSGIMiddleware, "07"), (WsgiToAsgi, "07")])
def test_an_application_in_its_own_adapter_keeps_its_keys(api, local_hosts, unique, caplog, wrap, key):
    """Only the serial adapter causes a warning, and no startup logs a traceback."""
    api.post("/items/<int:sku>")(count)
    with TestClient(synod.Service(unique, wrap(api), key="/items/{sku}", state=True, cell=local_hosts)) as client:
        assert client.post("/items/07").json()["key"] == f"/items/{key}"
    assert ("one request at a time" in caplog.text) == (wrap is WsgiToAsgi)
    assert not [record for record in caplog.records if record.exc_info and record.levelno >= logging.WARNING]


@pytest.mark.parametrize(("template", "named"), [("/items/<sku>", None), ("/{a}/<sku>", None), ((), "/items/<sku>")])
def test_a_key_in_the_syntax_of_flask_is_refused(api, template, named):
    """Taken literally, it would protect nothing, or give all items the same state."""
    api.post("/items/<sku>")(synod.writes(named)(lambda sku: ""))
    with pytest.raises(synod.UserError, match="not as <sku>"):
        synod.Service("shop", api, key=template).route_keys()


def test_a_thread_limit_that_cannot_apply_is_refused(api):
    for app, threads in [(api, 0), (api, "4"), (WSGIMiddleware(api), 4)]:
        with pytest.raises(synod.UserError, match="wsgi_threads"):
            synod.Service("shop", app, wsgi_threads=threads)


async def call(service, path, send, method="GET"):
    incoming = asyncio.Queue()
    incoming.put_nowait({"type": "http.request"})
    scope = {"type": "http", "http_version": "1.1", "method": method, "path": path, "headers": []}
    await service(scope, incoming.get, send)


async def test_a_stream_runs_ahead_of_its_client_by_a_bounded_buffer(api, serve):
    rows, made, bodies, leads = [b"%10000d" % n for n in range(1000)], [], [], []
    api.get("/rows")(lambda: (made.append(row) or row for row in rows))

    async def send(message):
        bodies.append(message.get("body", b""))
        leads.append(len(made) * 10_000 - sum(map(len, bodies)))
        if len(bodies) == 3:
            await wait_until(lambda: len(made) > 50, "the thread to run ahead")

    await call((await serve(api)).service, "/rows", send)
    assert b"".join(bodies) == b"".join(rows)
    assert 20_000 < max(map(len, bodies)) < 100_000
    assert max(leads) < 2_200_000


async def test_no_part_of_a_stream_waits_for_the_next(api, serve):
    """That includes the empty part with which an event stream sends its headers."""
    received, waits = threading.Semaphore(0), []

    def events():
        for part in ("", "a", "b"):
            yield part
            waits.append(received.acquire(timeout=30))

    async def send(message):
        if message.get("more_body"):
            received.release()

    api.get("/events")(lambda: Response(events(), mimetype="text/event-stream"))
    await call((await serve(api)).service, "/events", send)
    assert waits == [True] * 3


async def test_a_file_is_read_in_large_blocks_and_a_range_seeks(api, serve):
    data, reads = bytes(range(251)) * 4000, []

    class File(io.BytesIO):
        def read(self, size):
            reads.append(self)
            return super().read(size)

    api.get("/file")(lambda: send_file(File(data), "video/mp4"))
    client = await serve(api)
    assert (await client.get("/file")).content == data
    assert (await client.get("/file", headers={"Range": "bytes=900000-900009"})).content == data[900_000:900_010]
    assert [file.closed for file in reads] == [True] * 6


@both_kinds
async def test_an_error_replaces_the_status_after_an_empty_part(kind, serve, local_hosts, unique):
    def app(environ, start_response):
        start_response("200 OK", [])
        items.bump_blocking()
        yield b""
        start_response("502 Error", [], (ValueError, ValueError(), None))
        yield b"failed"

    items = kind(app, unique, cell=local_hosts)
    client = await serve(items.service)
    assert (await client.post("/items/a")).status_code == 502
    assert await items.stored() == {}


@pytest.mark.parametrize("body", [b"", b"one\ntwo\nthree\nfour"])
async def test_the_input_splits_lines_like_a_file(api, serve, body):
    def lines(file):
        return repr([file.readline(2), file.readlines(3), file.readlines(), file.read()])

    api.post("/items/<sku>")(lambda sku: lines(request.environ["wsgi.input"]))
    assert (await (await serve(api)).post("/items/a", content=body)).text == lines(io.BytesIO(body))


@pytest.mark.parametrize(("prefix", "paths"), [("/shop", ["/shop/items/a", "/items/a"]), ("/items", ["/items/a"])])
async def test_script_name_is_a_root_path_whether_or_not_a_proxy_removes_it(api, serve, monkeypatch, prefix, paths):
    monkeypatch.setenv("SCRIPT_NAME", prefix)
    api.add_url_rule("/items/<sku>", "sell", lambda sku: [url_for("sell", sku=sku), count()["key"]], methods=["POST"])
    api.get("/items/<sku>")(lambda sku: dict(synod.state()))
    client = await serve(api)
    for path in paths:
        assert (await client.post(path)).json() == [f"{prefix}/items/a", "/items/a"]
    assert (await client.get(paths[0])).json() == {"count": len(paths)}


@both_kinds
async def test_a_thread_waits_until_its_first_part_is_saved_and_sent(items, api, serve):
    passed = []

    @api.post("/items/<sku>")
    def stream(sku):
        items.bump_blocking()
        yield "first"
        passed.append(sku)

    async def send(message):
        for _ in range(20):  # chances for the view's thread to run
            await asyncio.to_thread(int)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        await call((await serve(items.service)).service, "/items/a", send, "POST")
    assert not passed
