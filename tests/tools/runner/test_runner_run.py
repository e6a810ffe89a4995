"""`synod run`: instances that share a public port are restarted and killed under load."""

import asyncio
import contextlib
import ctypes
import gc
import os
import signal
import socket
import subprocess
import sys
import time
import zlib
from pathlib import Path

import httpx2
import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

import synod
from _cells import SYNOD, clean_environment
from _forks import started
from _waiting import wait_for
from synod.framework.http.serving import PIPE as SUPERVISOR_PIPE
from synod.framework.http.serving import supervisor as instances_supervisor
from synod.framework.http.serving import with_true_end
from synod.tools.runner._application import load, other_services
from synod.tools.runner._instance import Instance, with_lifespan
from synod.tools.runner._instance_process import InstanceProcess
from tools.runner.runner_process import APP, TWO_CLIENTS, Running, hello, refuses, seen_during
from tools.runner.runner_process import run as run

PR_SET_CHILD_SUBREAPER = 36


@pytest.mark.slow
def test_a_restart_fails_no_request(run):
    """All instances are replaced while clients send requests, on kept connections too."""
    running = run(2)
    before = {running.post(str(sku))[1]["pid"] for sku in range(20)}
    assert seen_during(running.port, running.restart) == {200}
    assert before.isdisjoint(running.post(str(sku))[1]["pid"] for sku in range(20))
    assert running.end() == 0


@pytest.mark.slow
def test_quick_restarts_leave_as_many_instances_as_there_were(run):
    """An instance that still ends is not replaced again, and several signals during a restart mean one more restart."""
    running = run(1)
    (old,) = running.children()
    busy, closed = running.directory / "busy", running.directory / "closed"
    busy.touch()
    long = running.post_in_background("busy")
    try:
        closed.touch()
        running.process.send_signal(signal.SIGHUP)
        wait_for(lambda: len(list(running.directory.glob("loaded-*"))) == 2, "the new instance")
        for _ in range(5):
            running.process.send_signal(signal.SIGHUP)
            time.sleep(0.01)  # signals that come at once may be merged
        closed.unlink()
        wait_for(lambda: "".join(running.said).count("the new instances are serving") == 2, "two restarts")
        assert old in running.children()
        assert "were restarted" not in "".join(running.said), "old code is still running"
    finally:
        busy.unlink()
        long.join()
    wait_for(lambda: len(running.children()) == 1, "the end of the old instances")
    wait_for(lambda: "".join(running.said).count("all instances were restarted") == 2, "the reports")
    assert running.end() == 0
    assert "".join(running.said).count("all instances were restarted") == 2


@pytest.mark.slow
def test_an_instance_that_another_process_tells_to_leave_is_replaced_at_once(run):
    """It may have a long run, and accepts no requests meanwhile."""
    running = run(1)
    (old,) = running.children()
    busy = running.directory / "busy"
    busy.touch()
    long = running.post_in_background("busy")
    try:
        os.kill(old, signal.SIGTERM)
        running.wait_said(f"instance {old} was told to stop")
        wait_for(lambda: len(running.children()) == 2, "another instance beside it")
    finally:
        busy.unlink()
        long.join()
    assert running.end() == 0


@pytest.mark.slow
def test_a_second_signal_cancels_the_runs_under_way(run):
    """The command does not wait for them, and the application still ends in order.

    After the first signal, the port refuses connections while the runs go on, so that a load balancer uses other machines.
    """
    running = run(1)
    busy = running.directory / "busy"
    busy.touch()
    long = running.post_in_background("busy")
    running.process.send_signal(signal.SIGTERM)
    wait_for(lambda: refuses(running.port), "a closed port")
    assert running.process.poll() is None
    assert long.is_alive()
    running.process.send_signal(signal.SIGINT)
    assert running.process.wait(60) == 0
    long.join()
    [(status, answer)] = running.answers
    assert (status, answer["applied"]) == (503, "perhaps")
    assert busy.exists()
    assert (running.directory / "ended").exists()


@pytest.mark.slow
def test_the_keys_of_a_killed_instance_go_to_the_others(run):
    """Its session is ended at once, and it is replaced. Without that, its keys would wait for the session's timeout."""
    running = run(2)
    owner = running.post("1")[1]["pid"]
    os.kill(owner, signal.SIGKILL)
    running.wait_said(f"instance {owner} exited (SIGKILL)")

    def other_owner() -> bool:
        status, answer = running.post("1")
        return status == 200 and answer["pid"] != owner

    wait_for(other_owner, "an answer of another instance")
    assert running.end() == 0


SUBPROCESSES = """
import subprocess
for name in ("stays", "detached"):
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    child = subprocess.Popen(["sleep", "600"], close_fds=False, start_new_session=name == "detached", **quiet)
    pathlib.Path(name).write_text(str(child.pid))
if not (forked := os.fork()):
    os.setsid()
    for number in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), number)
    time.sleep(600)
    os._exit(0)
pathlib.Path("forked").write_text(str(forked))
"""


@pytest.mark.slow
def test_subprocesses_of_a_dead_instance_keep_nothing(run):
    """Neither their entries in the process table, if the command is the first process of a container, nor the port."""
    prctl = ctypes.CDLL(None).prctl
    running = run(1, more=SUBPROCESSES, preexec_fn=lambda: prctl(PR_SET_CHILD_SUBREAPER, 1))
    (old,) = running.children()
    stays, *others = (int((running.directory / name).read_text()) for name in ("stays", "detached", "forked"))
    try:
        os.kill(old, signal.SIGKILL)
        running.wait_said(f"instance {old} exited")
        wait_for(lambda: not Path(f"/proc/{stays}").exists(), "the end of the subprocess")
        assert running.end() == 0
        stays = int((running.directory / "stays").read_text())  # of an instance that has ended in order
        assert not Path(f"/proc/{stays}").exists()
        socket.create_server(("127.0.0.1", running.port)).close()
    finally:
        for pid in {*others, *(int((running.directory / name).read_text()) for name in ("detached", "forked"))}:
            os.kill(pid, signal.SIGKILL)


@pytest.mark.slow
def test_a_dead_instance_is_replaced_when_nothing_reads_the_log(run):
    """The program that reads the messages may have ended."""
    reading, writing = os.pipe()
    with os.fdopen(writing, "wb") as log:
        running = run(1, stderr=log)
    os.close(reading)
    (old,) = running.children()
    os.kill(old, signal.SIGKILL)
    wait_for(lambda: running.children() - {old}, "another instance")
    assert running.end() == 0


def test_a_signal_during_the_start_is_obeyed(tmp_path):
    """The command does not wait until the application has started, which may hang."""
    (tmp_path / "closed").touch()
    running = Running(tmp_path, 1)
    try:
        wait_for(lambda: list(tmp_path.glob("loaded-*")), "an instance that starts")
    finally:
        code = running.end()
    assert code == 0
    assert "was not ready" not in "".join(running.said)
    assert not any(Path(f"/proc/{path.name.removeprefix('loaded-')}").exists() for path in tmp_path.glob("loaded-*"))


def test_an_application_that_cannot_be_loaded_is_named(tmp_path):
    """And nothing keeps running."""
    command = [*SYNOD, "run", "nothing:app", "--name", "shop", "--port", "0"]
    pipes = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
    with started(command, cwd=tmp_path, env=clean_environment(), **pipes) as process:
        _, said = process.communicate(timeout=60)
    assert process.returncode == 1
    assert b"Could not import module" in said


def test_a_service_inside_of_middleware_is_found(tmp_path, monkeypatch):
    """A second one around it would hold the key for which it waits."""
    (tmp_path / "wrapped.py").write_text(
        APP + "import synod\nfrom starlette.middleware.cors import CORSMiddleware\n"
        "outer = CORSMiddleware(synod.Service('wrapped', app, key='/items/{sku}'))\n"
    )
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    outer, service = load("wrapped:outer", "wrapped", ())
    assert outer.app is service
    with pytest.raises(synod.UserError, match="Omit --key"):
        load("wrapped:outer", "wrapped", ("/items/{sku}",))


@pytest.mark.parametrize("name", [None, "around"])
def test_an_application_inside_of_a_service_does_not_run_without_it(tmp_path, monkeypatch, name):
    """Its writes would run beside each other, and nothing would say so."""
    (tmp_path / "around.py").write_text(
        APP + "import synod\nfrom starlette.middleware.cors import CORSMiddleware\n"
        "service = synod.Service('around', CORSMiddleware(app), key='/items/{sku}')\n"
    )
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    with pytest.raises(synod.UserError, match="Specify the variable that holds the service"):
        load("around:app", name, ())


async def test_a_mounted_service_hears_of_the_lifespan():
    """Its application does not tell it. Runs that came from other instances would break off at a restart."""
    with synod.local() as local:
        service = synod.Service("mounted", Starlette(), key="/items/{sku}", cell=local.hosts)
        app = with_lifespan(Starlette(routes=[Mount("/shop", service)]), service)
        from_server, to_server = asyncio.Queue(), asyncio.Queue()
        serving = asyncio.create_task(app({"type": "lifespan", "state": {}}, from_server.get, to_server.put))
        for step, is_member in (("startup", True), ("shutdown", False)):
            from_server.put_nowait({"type": f"lifespan.{step}"})
            assert await to_server.get() == {"type": f"lifespan.{step}.complete"}
            assert (service._instance is not None) == is_member
        await serving


async def test_middleware_around_a_service_sees_what_other_instances_pass_on():
    """It puts the session or the user into the scope, and the handler runs in the instance that owns the key."""

    async def item(request):
        user, request.scope["user"] = request.scope["user"], "8"
        return JSONResponse([user, request.url.path])

    async with two_instances(item, lambda service: SignedIn(Starlette(routes=[Mount("/shop", service)]))) as clients:
        for sku in range(8):  # each instance owns some of them
            for client in clients:
                answer = await client.post(f"/shop/items/{sku}", headers={"x-user": "7"})
                assert answer.json() == ["7", f"/shop/items/{sku}"]
                assert answer.headers.get_list("set-cookie") == ["user=8"]
                assert answer.headers.get_list("x-signed") == ["yes"]


async def test_middleware_may_change_what_the_service_gets():
    """The instance that owns the key gets the same as one that runs the write itself."""

    async def item(request):
        return JSONResponse([request.url.path, len(await request.body())])

    async with two_instances(item, Unpacking) as clients:
        for sku in range(8):
            for client in clients:
                answer = await client.post(f"/api/items/{sku}", content=zlib.compress(bytes(200_000)))
                assert answer.json() == [f"/items/{sku}", 200_000]


async def test_instances_whose_middleware_is_full_do_not_wait_for_each_other_for_long(monkeypatch):
    """A write that is passed on has a place there and needs one here. The caller is told that it was not applied."""
    monkeypatch.setattr("synod.framework.service.hosting._middleware_deadline.ARRIVAL_S", 0.5)
    done = []

    async def item(request):
        done.append(request.url.path)
        await asyncio.sleep(0.05)
        return JSONResponse(request.url.path)

    class Limited:
        def __init__(self, app):
            self.app = app
            self.places = asyncio.Semaphore(3)

        async def __call__(self, scope, receive, send):
            async with self.places:
                await self.app(scope, receive, send)

    async with two_instances(item, Limited) as clients:
        answers, refused = [], []
        async with asyncio.timeout(120):
            while not refused:  # until both instances own keys, and all their places are taken at one time
                answers += await asyncio.gather(*(clients[n % 2].post(f"/items/{n}") for n in range(40)))
                refused = [answer for answer in answers if answer.status_code == 503]
        assert all(answer.headers["synod-applied"] == "no" for answer in refused)
        assert len(done) == len(answers) - len(refused)


async def test_an_application_may_send_requests_to_the_service_inside_of_it():
    """Its own paths are others, so that what it sends must not come to it again in another instance."""

    async def item(request):
        return JSONResponse(request.url.path)

    def around(service):
        async def order(request):
            transport = httpx2.ASGITransport(service)
            async with httpx2.AsyncClient(transport=transport, base_url="http://shop", timeout=30.0) as client:
                answer = await client.post(f"/items/{request.path_params['sku']}")
            return JSONResponse({"ordered": answer.json()})

        return Starlette(routes=[Route("/orders/{sku}", order, methods=["POST"])])

    async with two_instances(item, around) as clients:
        for sku in range(8):
            for client in clients:
                assert (await client.post(f"/orders/{sku}")).json() == {"ordered": f"/items/{sku}"}


async def test_each_service_of_an_application_hands_its_keys_over():
    """Only one is named to the command. The other joins with its first request, and its keys would wait for the end of its session."""
    ended = []

    @contextlib.asynccontextmanager
    async def lifespan(_app):
        yield
        ended.append(second.is_unattended)

    async def item(_request):
        return JSONResponse({})

    with synod.local() as local:
        below = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
        first, second = (
            synod.Service(name, below, key="/items/{sku}", cell=local.hosts) for name in ("orders", "users")
        )
        outer = Starlette(routes=[Mount("/orders", first), Mount("/users", second)], lifespan=lifespan)
        assert second in other_services(first)
        async with lifespan_of(with_lifespan(outer, first, [second])):
            client = httpx2.AsyncClient(transport=httpx2.ASGITransport(outer), base_url="http://shop", timeout=30.0)
            async with client:
                assert (await client.post("/users/items/5")).status_code == 200
            assert (first.is_unattended, second.is_unattended) == (False, True)
    assert ended == [False]


@contextlib.asynccontextmanager
async def two_instances(endpoint, around):
    """Run two instances of a service inside of another application, and return a client for each."""
    with synod.local() as local:
        async with contextlib.AsyncExitStack() as stack:
            clients = []
            for _ in range(2):
                inner = Starlette(routes=[Route("/items/{sku}", endpoint, methods=["POST"])])
                service = synod.Service("around", inner, key="/items/{sku}", cell=local.hosts)
                outer = around(service)
                await stack.enter_async_context(lifespan_of(with_lifespan(outer, service)))
                transport = httpx2.ASGITransport(with_true_end(outer))
                client = httpx2.AsyncClient(transport=transport, base_url="http://shop", timeout=30.0)
                clients.append(await stack.enter_async_context(client))
            yield clients


class Unpacking:
    """A middleware that serves a service below `/api`, and unpacks what callers send."""

    def __init__(self, app) -> None:
        self.app = app

    async def __call__(self, scope, receive, send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        if not scope["path"].startswith("/api/"):
            await JSONResponse("no such page", 404)(scope, receive, send)
            return
        scope["path"], scope["raw_path"] = scope["path"][4:], scope["raw_path"][4:]
        body = await Request(scope, receive).body()
        body = zlib.decompress(body) if body[:1] == b"x" else body
        parts = [
            {"type": "http.request", "body": body[1:]},
            {"type": "http.request", "body": body[:1], "more_body": True},
        ]

        async def receive_unpacked():
            return parts.pop() if parts else await receive()

        await self.app(scope, receive_unpacked, send)


class SignedIn:
    """A middleware that notes the user, and sets a cookie with each answer."""

    def __init__(self, app) -> None:
        self.app = app

    async def __call__(self, scope, receive, send) -> None:
        async def send_with_cookie(message):
            if message["type"] == "http.response.start":
                cookie = f"user={scope['user']}".encode()
                message["headers"] = [*message["headers"], (b"set-cookie", cookie), (b"X-Signed", b"yes")]
            await send(message)

        if scope["type"] == "http":
            scope["user"] = dict(scope["headers"]).get(b"x-user", b"").decode()
        await self.app(scope, receive, send_with_cookie)


@contextlib.asynccontextmanager
async def lifespan_of(app):
    """Run the lifespan of an application, as a server does."""
    from_server, to_server = asyncio.Queue(), asyncio.Queue()
    serving = asyncio.create_task(app({"type": "lifespan", "state": {}}, from_server.get, to_server.put))
    from_server.put_nowait({"type": "lifespan.startup"})
    assert (await to_server.get())["type"] == "lifespan.startup.complete"
    try:
        yield
    finally:
        from_server.put_nowait({"type": "lifespan.shutdown"})
        await serving


async def test_the_stream_of_a_run_does_not_end_with_its_server():
    """sse-starlette finds uvicorn's server behind the handler of SIGTERM, and ends every stream once it shall exit."""
    runs, ends = asyncio.Event(), asyncio.Event()

    async def item(_request):
        runs.set()
        await ends.wait()
        return JSONResponse({})

    with synod.local() as local, socket.create_server(("127.0.0.1", 0)) as listening:
        app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
        async with synod.Service("streams", app, key="/items/{sku}", cell=local.hosts) as service:
            instance = Instance(service, uvicorn.Config(service), listening, linger_s=0.0)
            client = httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://shop", timeout=30.0)
            with instance.capture_signals():
                async with client:
                    running = asyncio.create_task(client.post("/items/5"))
                    await runs.wait()
                    server = signal.getsignal(signal.SIGTERM).__self__
                    instance.should_exit = True
                    assert not server.should_exit
                    ends.set()
                    await running
                    assert server.should_exit


def test_a_paused_supervisor_does_not_stop_an_instance(monkeypatch):
    """An event that finds the pipe full is dropped, and later ones are told again."""
    reading, writing = os.pipe()
    monkeypatch.setenv(SUPERVISOR_PIPE, str(writing))
    supervisor = type(instances_supervisor).of_environment()
    try:
        while supervisor.tell("session", password="0" * 1000):
            pass
        os.read(reading, 1_000_000)
        assert supervisor.tell("left")
    finally:
        os.close(reading)
        os.close(writing)


@pytest.fixture
def supervising(monkeypatch):
    """The supervisor's side of its connection to an instance inside this process."""
    ours, theirs = socket.socketpair()
    theirs.setblocking(False)
    monkeypatch.setattr(instances_supervisor, "_pipe", theirs.fileno())
    monkeypatch.setattr(instances_supervisor, "_has_result", False)  # an earlier test may have started an instance
    with ours, theirs:
        yield ours


async def test_a_leaving_machine_is_not_ready(supervising):
    """Its load balancer looks for another one. An instance that is replaced stays ready, since others serve the same port."""

    async def status() -> int:
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app=service), base_url="http://shop") as client:
            return (await client.get("/.synod/ready")).status_code

    with synod.local() as cell:
        async with synod.Service("shop", hello, key="/items/{sku}", cell=cell.hosts) as service:
            await service.begin_to_leave()
            assert await status() == 200
            supervising.shutdown(socket.SHUT_WR)
            assert await status() == 503


async def test_the_last_instance_serves_the_connections_that_wait(supervising, monkeypatch):
    """The kernel has accepted them, and would break them off. A load balancer does not send such a POST again."""
    listening = socket.create_server(("127.0.0.1", 0))
    client = socket.socket()

    def tell(event: str, **_details: object) -> None:
        if event == "ready":
            instance.handle_exit(signal.SIGTERM, None)
        else:  # "left": the last moment before the port is closed
            client.connect(listening.getsockname())
            client.sendall(b"GET / HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\r\n")

    monkeypatch.setattr(instances_supervisor, "tell", tell)
    supervising.shutdown(socket.SHUT_WR)
    service = synod.Service("shop", hello, key="/items/{sku}")
    instance = Instance(service, uvicorn.Config(hello, lifespan="off"), listening, linger_s=0.0)
    await instance.serve([listening])
    with client:
        client.setblocking(True)
        assert client.recv(1000).startswith(b"HTTP/1.1 200")


async def test_an_instance_that_leaves_during_its_start_closes_the_port():
    """It will accept no connection, and the application may take its time to start and to end."""
    listening = socket.create_server(("127.0.0.1", 0))
    port = listening.getsockname()[1]
    seen = []

    async def slow(scope, receive, send):
        await receive()
        instance.handle_exit(signal.SIGTERM, None)
        seen.append(refuses(port))
        await send({"type": "lifespan.startup.complete"})
        seen.append((await receive())["type"])
        await send({"type": "lifespan.shutdown.complete"})

    instance = Instance(synod.Service("shop"), uvicorn.Config(slow, lifespan="on"), listening, linger_s=0.0)
    before = signal.signal(signal.SIGTERM, lambda *_: None)  # uvicorn raises the signal again at its end
    try:
        await instance.serve([listening])
    finally:
        signal.signal(signal.SIGTERM, before)
    assert seen == [True, "lifespan.shutdown"]


async def test_a_service_without_a_cell_says_what_is_at_stake(caplog, monkeypatch, tmp_path):
    """Each worker of uvicorn would have a cell of its own. Nothing else shows that updates are lost."""
    monkeypatch.delenv("SYNOD_CELL", raising=False)
    async with synod.Service("shop", key="/items/{sku}"):
        pass
    assert "updates are lost. Set SYNOD_CELL" in caplog.text


async def test_every_session_of_a_killed_instance_is_ended():
    """An application may hold several services. The keys of all of them are free, and not only those of the last one."""
    with socket.socket() as public:
        async with synod.local() as cell:
            process = InstanceProcess([sys.executable, "-c", TWO_CLIENTS, cell.hosts], public)
            await process.start()
            await process.settled.wait()
            assert {"0", "1"} <= set(await cell.children("/"))
            process.signal(signal.SIGKILL)
            await process.wait()
            await process.end_sessions(cell.hosts)
            assert not {"0", "1"} & set(await cell.children("/"))


def test_a_service_is_found_after_gc_freeze():
    first, second = synod.Service("frozen-orders"), synod.Service("frozen-users")
    gc.collect()
    gc.freeze()  # not undone: `unfreeze` would add all imported tests to each later collection of this worker
    assert second in other_services(first)
