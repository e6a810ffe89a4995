"""Crawl a local site with three workers, kill one in the middle of a page, and audit the result: `python demo.py`."""

# ruff: noqa: T201

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import crawler

import synod

FATAL_PATH = "/page/15"

workers: dict[str, subprocess.Popen[bytes]] = {}
killed: list[str] = []


def text_of(url: str) -> str:
    """Return what the site serves at a URL."""
    return f"<h1>This is {url}</h1>"


class Site(BaseHTTPRequestHandler):
    """Serves the pages, and kills the first worker that downloads `FATAL_PATH`."""

    def do_GET(self) -> None:
        """Send a page in two parts."""
        body = text_of(f"http://{self.headers['Host']}{self.path}").encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[:10])
        if self.path == FATAL_PATH and not killed:
            name = self.headers["User-Agent"]
            killed.append(name)
            workers[name].kill()
            workers[name].wait()
            print(f"killed {name} in the middle of {self.path}; its lock expires in about 10 s")
        else:
            self.wfile.write(body[10:])

    def log_message(self, *_: object) -> None:
        """Keep requests out of the output."""


@contextlib.contextmanager
def serve_host() -> Iterator[str]:
    """Serve the site on a free port, which stands for a host."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def show_heartbeats(system: synod.DistributedSystem) -> None:
    """Print each worker that appears or disappears, until the system closes."""
    for key, status in system.watch(prefix="workers/"):
        print(f"{key}: {status or 'heartbeat expired'}")


def run_workers() -> None:
    """Start three workers, and wait until they end. An interruption kills them."""
    try:
        for name in ("ann", "bob", "eve"):
            workers[name] = subprocess.Popen([sys.executable, crawler.__file__, name])
        for worker in workers.values():
            worker.wait()
    finally:
        for worker in workers.values():
            worker.kill()
            worker.wait()


def audit(system: synod.DistributedSystem, urls: list[str]) -> Iterator[str]:
    """Compare the saved pages with the site, and yield each problem."""
    for url, copies in zip(urls, system.read([f"pages/{url}" for url in urls], default=[]), strict=True):
        if len(copies) != 1:
            yield f"{url} was saved {len(copies)} times"
        elif copies[0]["text"] != text_of(url):
            yield f"{url} has the wrong text"
    for name, worker in workers.items():
        if worker.returncode and name not in killed:
            yield f"{name} exited with code {worker.returncode}"
    if not killed:
        yield "no worker was killed"


def main() -> None:
    """Run the demonstration on a temporary cell, whichever cell or HTTP proxy is configured."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit("interrupted"))
    for variable in [name for name in os.environ if name.startswith("SYNOD_")]:
        del os.environ[variable]

    with contextlib.ExitStack() as stack:
        cell = stack.enter_context(synod.local())
        os.environ.update(SYNOD_CELL=cell.hosts, SYNOD_CONFIG=os.devnull, no_proxy="*")
        system = stack.enter_context(crawler.connect())
        hosts = [stack.enter_context(serve_host()) for _ in range(3)]
        urls = [f"http://{hosts[number % len(hosts)]}/page/{number}" for number in range(30)]
        for url in urls:
            system.write(f"todo/{url}", True)
        threading.Thread(target=show_heartbeats, args=[system], daemon=True).start()
        run_workers()
        problems = list(audit(system, urls))

    if problems:
        sys.exit("\n".join(["audit failed:", *problems]))
    print(f"audit passed: each of {len(urls)} pages was saved once")


if __name__ == "__main__":
    main()
