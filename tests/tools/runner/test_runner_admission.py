"""`synod run` drops the waiting requests that nobody wants, reports an overload, and spreads callers over its instances."""

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import struct
import subprocess

import pytest

from _cells import FEW_SHARDS, SYNOD, clean_environment, free_ports, synod
from _cells import http as get
from _forks import started
from _waiting import wait_for

pytestmark = pytest.mark.slow

COMMON = """
import asyncio, concurrent.futures, contextlib, dataclasses, os, pathlib, time, anyio, synod

def work(name, body):
    pathlib.Path("ran-" + name).write_bytes(body)
    while name.startswith("holder") and not os.path.exists("open") and not os.path.exists("open-" + name):
        time.sleep(0.01)
    return str(os.getpid())

@contextlib.asynccontextmanager
async def one_thread(app):
    anyio.to_thread.current_default_thread_limiter().total_tokens = 1
    yield

@dataclasses.dataclass
class Note:
    name: str

METHODS, options = ["GET", "POST"], {}
"""

DJANGO = """
from django.conf import settings
from django.core import asgi, wsgi
from django.http import HttpResponse
from django.urls import path
MIDDLEWARE = ["django.middleware.security.SecurityMiddleware", "django.middleware.common.CommonMiddleware"]
settings.configure(MIDDLEWARE=MIDDLEWARE, ROOT_URLCONF=__name__, SECRET_KEY="example", ALLOWED_HOSTS=["*"])
urlpatterns = [path("<name>", lambda request, name: HttpResponse(work(name, request.body)))]
"""

APPS = {
    "flask": """
import flask
web, options = flask.Flask("shop"), {"wsgi_threads": 1}
web.route("/<name>", methods=METHODS)(lambda name: work(name, flask.request.get_data()))
""",
    "fastapi": """
import fastapi
web = fastapi.FastAPI(lifespan=one_thread)

@web.api_route("/{name}", methods=METHODS)
def handle(name: str, body: bytes = fastapi.Body(b"")):
    return work(name, body)
""",
    "starlette": """
from starlette import applications, responses, routing

def handle(request):
    return responses.Response(work(request.path_params["name"], anyio.from_thread.run(request.body)))

web = applications.Starlette(routes=[routing.Route("/{name}", handle, methods=METHODS)], lifespan=one_thread)
""",
    "litestar": """
import litestar, litestar.concurrency
litestar.concurrency.set_asyncio_executor(concurrent.futures.ThreadPoolExecutor(1))

@litestar.route("/{name:str}", http_method=METHODS, sync_to_thread=True, status_code=200)
def handle(name: str, body: bytes) -> str:
    return work(name, body)

web = litestar.Litestar([handle], logging_config=None)
""",
    "django-wsgi": DJANGO + 'web, options = wsgi.get_wsgi_application(), {"wsgi_threads": 1}',
    "django-asgi": DJANGO + 'web, options = asgi.get_asgi_application(), {"concurrency": 1}',
}

BLOCKING = """
import fastapi
web = fastapi.FastAPI()

@web.get("/pid")
async def pid(block: float = 0):
    time.sleep(block)
    return os.getpid()
"""

SERVICE = '\napp = synod.Service("shop", web, session_timeout_ms=40_000, **options)\napp.table("/notes/{name}", Note)\n'


class Shop:
    def __init__(self, stack, directory, source, *flags):
        self._stack, self.directory = stack, directory
        (directory / "shop.py").write_text(FEW_SHARDS + COMMON + source + SERVICE)
        (self.port,) = free_ports(1)
        self.log = directory / f"log{self.port}"
        command = [*SYNOD, "run", "shop:app", "--port", str(self.port), "--linger", "0", "--access-log", *flags]
        with self.log.open("wb") as out:
            process = started(command, cwd=directory, stdout=out, stderr=subprocess.STDOUT, env=clean_environment())
        stack.callback(process.wait, 60)
        stack.callback(process.terminate)
        stack.callback((directory / "open").touch)
        wait_for(lambda: f":{self.port};" in self.log.read_text() or process.poll() is not None, "the start")
        assert process.poll() is None, self.log.read_text()

    def connect(self):
        return self._stack.enter_context(
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60))
        )

    def send(self, method, name, body=None):
        connection = self.connect()
        connection.request(method, f"/{name}", body, {"content-type": "application/octet-stream"})
        return connection

    def occupy(self):
        holder = self.send("GET", "holder")
        wait_for((self.directory / "ran-holder").exists)
        return holder

    def found_in_log(self, pattern):
        return re.findall(pattern, self.log.read_text())

    def ran(self):
        return {file.name.removeprefix("ran-"): file.read_bytes() for file in self.directory.glob("ran-*")}


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda *arguments: Shop(stack, tmp_path, *arguments)


def time_out(connection):
    connection.sock.settimeout(1.3)
    with contextlib.closing(connection), pytest.raises(TimeoutError):
        connection.getresponse()


@pytest.mark.parametrize("framework", APPS)
def test_only_requests_that_nobody_wants_are_dropped(start, framework):
    shop, large = start(APPS[framework]), bytes(range(256)) * 4000
    holder, patient = shop.occupy(), shop.send("POST", "patient", large)
    with socket.create_connection(("127.0.0.1", shop.port)) as beacon:
        beacon.sendall(
            b"POST /beacon HTTP/1.1\r\nhost: shop\r\ncontent-type: text/plain\r\ncontent-length: 5\r\n\r\nevent"
        )
    shop.send("GET", "canceled").close()
    time_out(shop.send("POST", "late", b"order"))
    assert get(shop.port, "/.synod/ready")[0] == 200
    wait_for(lambda: set(shop.found_in_log(r"/(\w+) HTTP/1.1\" 499")) >= {"canceled", "late"}, "the drops")
    (shop.directory / "open").touch()
    assert [each.getresponse().status for each in (holder, patient, shop.send("GET", "last"))] == [200] * 3
    assert shop.ran() == {"holder": b"", "patient": large, "beacon": b"event", "last": b""}
    assert not shop.found_in_log("Traceback")
    assert shop.found_in_log(r"shop: (.*) did not run") == ["1 write to POST /{name}"]


def test_a_write_is_dropped_if_its_connection_was_reset_before_it_was_read(start):
    """A proxy resets the connection when a caller gives up over TLS, and a busy instance reads the request only later."""
    shop = start(APPS["flask"])
    instance = int(shop.send("GET", "first").getresponse().read())
    shop.occupy()
    os.kill(instance, signal.SIGSTOP)
    try:
        late = shop.send("POST", "late", b"order")
        late.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        time_out(late)
    finally:
        os.kill(instance, signal.SIGCONT)
    time_out(shop.send("GET", "next"))
    (shop.directory / "open").touch()
    assert shop.send("GET", "last").getresponse().status == 200
    assert "late" not in shop.ran()


def test_a_limit_holds_back_only_its_route_and_dropped_writes_are_counted(start):
    shop = start(APPS["flask"] + 'options = {"concurrency": {"POST /{name}": 1}}')
    shop.send("POST", "holder", b"")
    wait_for((shop.directory / "ran-holder").exists)
    for _ in range(2):
        time_out(shop.send("POST", "late", b"order"))
    assert shop.send("GET", "other").getresponse().status == 200
    [port] = shop.found_in_log(r"dashboard is at http://127.0.0.1:(\d+)")
    sample = r'synod_route_dropped_writes_total\{.*method="POST",route="/\{name\}"\} 2\b'
    wait_for(lambda: re.search(sample, get(int(port), "/metrics")[1]))
    assert shop.ran().keys() == {"holder", "other"}


def test_an_unawaited_write_keeps_a_body_that_was_not_read_ahead(start):
    shop = start(APPS["flask"])
    shop.occupy()
    with socket.create_connection(("127.0.0.1", shop.port)) as beacon:
        beacon.sendall(b"POST /beacon HTTP/1.1\r\nhost: shop\r\nexpect: 100-continue\r\ncontent-length: 5\r\n\r\nevent")
    time_out(shop.send("GET", "late"))
    (shop.directory / "open").touch()
    assert shop.send("GET", "last").getresponse().status == 200
    assert shop.ran().get("beacon") == b"event"


def test_a_large_upload_does_not_pause_while_the_threads_are_busy(start):
    shop, body = start(APPS["flask"]), bytes(30 << 20)
    shop.occupy()
    upload = shop.send("POST", "large", body)
    (shop.directory / "open").touch()
    assert (upload.getresponse().status, len(shop.ran()["large"])) == (200, len(body))


def test_a_connection_that_was_kept_for_its_body_is_closed_while_its_request_runs(start):
    shop = start(APPS["flask"])
    shop.occupy()
    with socket.create_connection(("127.0.0.1", shop.port), timeout=60) as beacon:
        beacon.sendall(b"POST /holder2 HTTP/1.1\r\nhost: shop\r\nexpect: nothing\r\ncontent-length: 5\r\n\r\nevent")
        beacon.shutdown(socket.SHUT_WR)
        time_out(shop.send("GET", "late"))
        (shop.directory / "open-holder").touch()
        assert beacon.recv(1) == b""


def test_without_admission_an_abandoned_request_runs(start):
    shop = start(APPS["flask"], "--no-admission")
    shop.occupy()
    time_out(shop.send("POST", "late", b"order"))
    (shop.directory / "open").touch()
    assert shop.send("GET", "last").getresponse().status == 200
    assert shop.ran()["late"] == b"order"


def test_operators_see_an_overload_with_its_route_and_its_remedy(start):
    shop = start(APPS["flask"])
    shop.occupy()
    for _ in range(10):
        shop.send("GET", "secret").close()
    [port], cell = shop.found_in_log(r"dashboard is at http://127.0.0.1:(\d+)"), cell_of(shop)
    [sample] = wait_for(lambda: re.findall(r"synod_route_overloaded\{.*", get(int(port), "/metrics")[1]))
    assert sample.endswith('method="GET",route="/{name}",bottleneck="threads"} 1')
    said = " ".join(synod("doctor", "--cell", cell).stdout.split())
    assert "The route GET /{name} of shop is overloaded" in said
    assert "wsgi_threads" in said
    assert len(shop.found_in_log(r"GET /\{name\} is overloaded.*wsgi_threads")) == 1


def cell_of(shop):
    return shop.found_in_log(r"private cell at ([\d.:,]+\d)")[0]


def pid_at(connection, query=""):
    connection.request("GET", f"/pid{query}")
    return int(connection.getresponse().read())


STAYS_BUSY = """
import fastapi, functools
web = fastapi.FastAPI()

def block():
    time.sleep(0.1)  # longer than the period of the ticks, so that each of them is late
    asyncio.get_running_loop().call_soon(block)

begin_blocking = functools.cache(block)

@web.get("/pid")
async def pid(stay_busy: bool = False):
    if stay_busy:
        begin_blocking()
    return os.getpid()
"""


def test_a_busy_instance_asks_a_caller_to_reconnect(start):
    connection = start(STAYS_BUSY, "--instances", "2").connect()
    wait_for(lambda: pid_at(connection, "?stay_busy=true") and connection.sock is None, "Connection: close")


def test_a_drained_instance_leaves_its_port_and_a_drained_machine_fails_its_health_check(start):
    shop = start(BLOCKING, "--instances", "2")
    cell, kept = cell_of(shop), shop.connect()
    instances = json.loads(synod("services", "shop", "--json", "--cell", cell).stdout)["services"][0]["instances"]
    names = {int(each["process"].rpartition(":")[2]): each["name"] for each in instances}
    first = pid_at(kept)
    [second] = set(names) - {first}

    def change(flag, pid):
        assert synod("services", "shop", flag, names[pid], "--cell", cell).returncode == 0

    def serving():
        """An instance that is blocked leaves the next connections to any other that accepts."""
        connections = [shop.send("GET", "pid?block=0.05") for _ in range(12)]
        pids = {int(each.getresponse().read()) for each in connections}
        for connection in connections:
            connection.close()
        return pids

    change("--drain", first)
    wait_for(lambda: pid_at(kept) == second, "the move of the kept connection")
    assert (serving(), get(shop.port, "/.synod/ready")[0]) == ({second}, 200)
    change("--drain", second)
    wait_for(lambda: serving() == {first, second}, "both, since nobody else could serve")
    assert get(shop.port, "/.synod/ready")[0] == 200
    start(BLOCKING, "--cell", cell)
    wait_for(lambda: {get(shop.port, "/.synod/ready")[0] for _ in range(6)} == {503}, "the failing health check")
    change("--resume", first)
    wait_for(lambda: serving() == {first} and get(shop.port, "/.synod/ready")[0] == 200, "the resumed instance")
