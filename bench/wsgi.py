"""The CPU time of Flask's downloads and streams, as a service and under Flask's development server: `python -m bench.wsgi`."""

import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from bench.peers import free_ports

ROUNDS: Final = 5
START_S: Final = 60.0

CASES: Final = {
    "a file of 64 MiB": ("GET", "/file"),
    "20,000 rows": ("GET", "/stream?parts=20000&size=40"),
    "20,000 rows in a write with state": ("POST", "/items/a?parts=20000&size=40"),
    "4,000 parts of 8 KiB": ("GET", "/stream?parts=4000&size=8192"),
    "1,000 parts of 64 KiB": ("GET", "/stream?parts=1000&size=65536"),
    "500 events, 1 ms apart": ("GET", "/stream?parts=500&size=40&pause=0.001"),
}

APPLICATION: Final = """
import time
import synod
from flask import Flask, request, send_file

api = Flask(__name__)
api.add_url_rule("/cpu", "cpu", lambda: str(time.process_time()))
api.add_url_rule("/file", "file", lambda: send_file("file"))

def parts(count, size, pause):
    for _ in range(count):
        if pause:
            time.sleep(pause)
        yield "x" * size

@api.get("/stream")
@api.post("/items/<sku>")
def stream(sku=None):
    return parts(int(request.args["parts"]), int(request.args["size"]), float(request.args.get("pause", 0)))

app = synod.Service("shop", api, key="/items/{sku}", state=True)
"""


def fetch(port: int, method: str, path: str) -> bytes:
    """Return the body of a successful response."""
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=START_S)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        if response.status != 200:
            raise ConnectionError(f"{method} {path} got {response.status}")
        return response.read()


def cpu_ms(port: int, method: str, path: str) -> float:
    """Return what one request costs the serving process."""
    before = float(fetch(port, "GET", "/cpu"))
    fetch(port, method, path)
    return (float(fetch(port, "GET", "/cpu")) - before) * 1000


@contextlib.contextmanager
def serving(folder: str, command: str, port: int) -> Iterator[None]:
    """Run a server, and wait until it responds."""
    arguments = [sys.executable, "-m", *command.split(), "--port", str(port)]
    environment, log = {**os.environ, "SYNOD_CELL": "local"}, Path(folder, f"{port}.log")
    with (
        log.open("w") as out,
        subprocess.Popen(arguments, cwd=folder, env=environment, stdout=out, stderr=out) as server,
    ):
        try:
            deadline = time.monotonic() + START_S
            while server.poll() is None and time.monotonic() < deadline:
                with contextlib.suppress(ConnectionError):
                    fetch(port, "GET", "/cpu")
                    break
                time.sleep(0.1)
            else:
                raise RuntimeError(f"`{command}` did not start: {log.read_text()}")
            yield
        finally:
            server.terminate()


def main() -> None:
    """Print the medians of both servers, which take turns."""
    ports = free_ports(2)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "shop.py").write_text(APPLICATION)
        Path(folder, "file").write_bytes(bytes(64 << 20))
        with (
            serving(folder, "synod run shop:app --instances 1", ports[0]),
            serving(folder, "flask --app shop:api run", ports[1]),
        ):
            print(f"{'CPU time in ms':36}{'synod':>8}{'Flask':>8}{'ratio':>8}")
            for name, case in CASES.items():
                rounds = [[cpu_ms(port, *case) for port in ports] for _ in range(ROUNDS)]
                ours, theirs = map(statistics.median, zip(*rounds, strict=True))
                print(f"{name:36}{ours:8.1f}{theirs:8.1f}{ours / theirs:8.2f}")


if __name__ == "__main__":
    main()
