"""`synod proxy` as a real process, and stand-ins for the machines of a service."""

import contextlib
import http.client
import http.server
import re
import socket
import subprocess
import threading
from pathlib import Path
from typing import Self

import pytest

import synod
from _cells import SYNOD, clean_environment
from _forks import started
from _waiting import PATIENCE_S, wait_for
from synod.client import BlockingCell
from synod.formats.services import Instance

INSTANCES = "/shards/shop/instances"
STREAM = {"Accept": "text/event-stream"}


def entry(address: str, weight: float = 1, **fields) -> bytes:
    """Return the entry of an instance with this public address."""
    return Instance("", weight=weight, public_address=address, **{"stores_responses": True, **fields}).encode()


def call(port: int, path: str = "/", method: str = "GET", body=None, headers=None, host="127.0.0.1") -> tuple[int, str]:
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=PATIENCE_S)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


class Machine(http.server.ThreadingHTTPServer):
    """Responds with its address. It loses the response to /crash, fails /503, and holds /hold until the caller leaves."""

    request_queue_size = 128

    def __init__(self, host: str = "127.0.0.1") -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, 0), _Handler)
        self.address = f"[{host}]:{self.server_port}" if ":" in host else f"{host}:{self.server_port}"
        self.paths: list[str] = []
        self.status = self.health = 200
        self.last_headers = None
        self.check_delay_s = 0.0
        self.caller_left, self.finish = threading.Event(), threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_) -> None:
        self.finish.set()
        self.shutdown()
        self.server_close()


class _Handler(http.server.BaseHTTPRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        machine, status = self.server, self.server.status
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/.synod/ready":
            machine.finish.wait(machine.check_delay_s)
            status = machine.health
        else:
            machine.last_headers = self.headers
            machine.paths.append(self.path)
        if self.path == "/hold":
            with contextlib.suppress(ConnectionError):
                self.rfile.read(1)
            machine.caller_left.set()
        if self.path in ("/crash", "/hold"):
            return
        self.send_response_only(503 if self.path == "/503" else status)
        self.send_header("Content-Length", str(len(machine.address)))
        self.end_headers()
        if self.path == "/stream":
            machine.finish.wait()
        self.wfile.write(machine.address.encode()[: 3 if self.path == "/cut" else None])

    do_POST = do_PUT = do_GET  # noqa: N815 -- the names of http.server


class Proxy:
    """One run of the command, on a free port."""

    def __init__(
        self, directory: Path, *options: object, service: str = "shop", prefix: tuple[str, ...] = (), **variables: str
    ) -> None:
        self.log = directory / "proxy.log"
        command = [*prefix, *SYNOD, "proxy", service, "--port", "0", *map(str, options)]
        with self.log.open("wb") as log:
            self.process = started(command, env=clean_environment(**variables), stdout=log, stderr=subprocess.STDOUT)

    def __enter__(self) -> Self:
        self.logs("Ctrl-C stops")
        self.port = int(re.findall(r":(\d+); Ctrl-C", self.log.read_text())[0])
        return self

    def __exit__(self, *_) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(PATIENCE_S)
        print(self.log.read_text())

    def logs(self, text: str) -> None:
        wait_for(lambda: text in self.log.read_text() or self.process.poll() is not None, text)
        assert text in self.log.read_text(), self.log.read_text()

    def haproxy_pids(self) -> list[int]:
        return [int(pid) for pid in re.findall(r"started HAProxy as process (\d+)", self.log.read_text())]

    def serves_from(self, *machines: Machine) -> None:
        expected = {(200, machine.address) for machine in machines}
        wait_for(lambda: {call(self.port) for _ in range(12)} == expected, f"responses from {expected}")
        wait_for(lambda: {call(self.port, headers=STREAM) for _ in range(12)} == expected, f"streams from {expected}")


def create_parents(client: BlockingCell) -> None:
    for path in ("/shards", "/shards/shop", INSTANCES):
        if not client.exists(path):
            client.create(path)


class Site:
    """A cell, with the machines and the proxy that a test starts."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self.stack, self.directory = stack, directory
        self.cell_stack = stack.enter_context(contextlib.ExitStack())
        self.hosts = self.cell_stack.enter_context(synod.local()).hosts
        self.client = self.cell_stack.enter_context(BlockingCell(self.hosts))

    def publish(self, address: str, weight: float = 1, **fields) -> None:
        create_parents(self.client)
        path = f"{INSTANCES}/{address}"
        (self.client.set if self.client.exists(path) else self.client.create)(path, entry(address, weight, **fields))

    def machine(self, weight: float = 1, host: str = "127.0.0.1") -> Machine:
        machine = self.stack.enter_context(Machine(host))
        self.publish(machine.address, weight)
        return machine

    def proxy(self, *options: object, **more) -> Proxy:
        return self.stack.enter_context(Proxy(self.directory, *options, SYNOD_CELL=self.hosts, **more))

    def request(self, proxy: Proxy, path: str, headers=None) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", proxy.port, timeout=PATIENCE_S)
        self.stack.callback(connection.close)
        connection.request("GET", path, headers=headers or {})
        return connection


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(stack, tmp_path)
