"""`synod proxy` as a real process, and stand-ins for the machines of a service."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import re
import socket
import subprocess
import threading
from pathlib import Path
from typing import Self

from _cells import SYNOD, clean_environment
from _forks import started
from _waiting import PATIENCE_S, wait_for
from synod.formats.services import Instance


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

    def __init__(self, host: str = "127.0.0.1") -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, 0), _Handler)
        self.address = f"[{host}]:{self.server_port}" if ":" in host else f"{host}:{self.server_port}"
        self.paths: list[str] = []
        self.status = self.health = 200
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
        self.wfile.write(machine.address.encode())

    do_POST = do_PUT = do_GET  # noqa: N815 -- the names of http.server


class Proxy:
    """One run of the command for the service shop, on a free port."""

    def __init__(self, directory: Path, *options: object, prefix: tuple[str, ...] = (), **variables: str) -> None:
        self.log = directory / "proxy.log"
        command = [*prefix, *SYNOD, "proxy", "shop", "--port", "0", *map(str, options)]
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
