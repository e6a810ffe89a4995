"""A `--join` cell of one machine with edge sites, as real processes on loopback. Each site has a link that a test can cut.

    from _edge_sites import Headquarters, headquarters  # noqa: F401 -- a fixture

    def test_offline(headquarters):
        headquarters.start()                  # or start(app=SOURCE), or start(app=None) for `synod up`
        site = headquarters.add("store-17")
        site.start()
        site.ready()
        site.link.cut()
        assert site.ask("/items/tea").status == 200

A site reaches the cell's peer port and the instances' internal ports only through its `Link`. A `sitecustomize` module
redirects the connections, so the site's processes use asyncio's event loop instead of uvloop.
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from _cells import FEW_SHARDS, clean_environment, synod
from _waiting import wait_for
from synod.certs import Secret
from synod.server import free_ports

PATIENCE_S = 200.0

SHOP = f"""{FEW_SHARDS}
import os, fastapi, synod

api = fastapi.FastAPI()
app = synod.Service("shop", api, key="/items/{{sku}}", state=True, fenced=True)

@api.post("/items/{{sku}}")
async def restock(sku: str):
    synod.state().update(stock=synod.state().get("stock", 0) + 1, by=os.environ["PLACE"])
    return synod.state()

@api.get("/items/{{sku}}")
async def show(sku: str):
    return {{**synod.state(), "at": os.environ["PLACE"]}}

@api.get("/process")
async def process():
    return {{"pid": os.getpid(), "environment": dict(os.environ)}}
"""

_REDIRECT = """
import socket, sys

sys.modules["uvloop"] = None
connect = socket.socket.connect

def through_link(self, address):
    if isinstance(address, tuple) and address[1] in %r:
        address = (address[0], %r[address[1]])
    return connect(self, address)

socket.socket.connect = through_link
"""


class Link:
    """Relays TCP connections. While it is cut, it holds all data back, as a network does that drops packets.

    Attributes:
        ports: the relay's port for each port of the cell.
        carried: the number of bytes that have passed, in both directions.
    """

    def __init__(self, ports: Iterable[int]) -> None:
        self.ports: dict[int, int] = {}
        self.carried = 0
        self._is_up, self._closing, listening = asyncio.Event(), asyncio.Event(), threading.Event()
        self._is_up.set()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(ports, listening)), daemon=True)
        self._thread.start()
        assert listening.wait(PATIENCE_S)

    def cut(self) -> None:
        self._loop.call_soon_threadsafe(self._is_up.clear)

    def mend(self) -> None:
        self._loop.call_soon_threadsafe(self._is_up.set)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    async def _serve(self, ports: Iterable[int], listening: threading.Event) -> None:
        self._loop, servers = asyncio.get_running_loop(), []
        for port in ports:
            servers.append(await asyncio.start_server(lambda *ends, to=port: self._relay(*ends, to), "127.0.0.1", 0))
            self.ports[port] = servers[-1].sockets[0].getsockname()[1]
        listening.set()
        await self._closing.wait()
        for server in servers:
            server.close()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError, asyncio.CancelledError):
            stack.callback(writer.transport.abort)
            await self._is_up.wait()
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(far_writer.transport.abort)
            await asyncio.gather(self._pump(reader, far_writer), self._pump(far_reader, writer))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                await self._is_up.wait()
                self.carried += len(data)
                writer.write(data)
                await writer.drain()
        await self._is_up.wait()
        writer.close()


class Response(NamedTuple):
    """The status is 0 if no server responds. Header names are in lowercase."""

    status: int
    headers: dict[str, str]
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


class Place:
    """One `synod` command that keeps running, with its log and its public port."""

    def __init__(self, path: Path, name: str, port: int) -> None:
        self.path, self.name, self.port = path, name, port
        self.data_dir, self.log = path / f"data-{name}", path / f"{name}.log"
        self.process: subprocess.Popen | None = None

    def launch(self, *words: str, **variables: str) -> None:
        command = [sys.executable, "-m", "synod", *words, f"--data-dir={self.data_dir}"]
        environment = clean_environment(PLACE=self.name, **variables)
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, env=environment, cwd=self.path, stdout=log, stderr=log)

    def says(self, text: str) -> None:
        def is_said() -> bool:
            has_ended, said = self.process.poll() is not None, self.log.read_text()
            assert text in said or not has_ended, said
            return text in said

        wait_for(is_said, f"{text!r} in {self.log}", PATIENCE_S)

    def ask(self, path: str, method: str = "GET", body: bytes | None = None, headers: dict | None = None) -> Response:
        with contextlib.closing(HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)) as connection:
            try:
                connection.request(method, path, body, headers or {})
                got = connection.getresponse()
                return Response(got.status, {k.lower(): v for k, v in got.getheaders()}, got.read().decode())
            except (OSError, HTTPException) as failure:
                return Response(0, {}, str(failure))

    def ready(self) -> None:
        def is_ready() -> bool:
            assert self.process.poll() is None, self.log.read_text()
            return self.ask("/.synod/ready").status == 200

        wait_for(is_ready, f"the readiness of {self.name}", PATIENCE_S)

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(PATIENCE_S) == 0, self.log.read_text()

    def kill(self) -> None:
        """The kernel then ends its children. Wait for them, because a replica would rescue its data if that were deleted."""
        if self.process is None or self.process.poll() is not None:
            return
        children = children_of(self.process.pid)
        self.process.kill()
        self.process.wait()
        for pid in children:
            wait_for(lambda pid=pid: not _read(Path(f"/proc/{pid}/cmdline")), f"the end of {pid}", PATIENCE_S)


def children_of(parent: int) -> list[int]:
    """Return the processes that any thread of a process has started."""
    lists = Path(f"/proc/{parent}/task").glob("*/children")
    return [int(pid) for path in lists for pid in _read(path).split()]


def _read(path: Path) -> str:
    """Return a file of a process, which is empty once the process has ended."""
    try:
        return path.read_text()
    except OSError:
        return ""


class Site(Place):
    """An edge site that has been added."""

    def __init__(self, path: Path, name: str, link: Link) -> None:
        super().__init__(path, name, free_ports(1)[0])
        self.file, self.link = path / f"{name}.edge", link
        self._hooks = path / f"link-{name}"
        self._hooks.mkdir(exist_ok=True)
        (self._hooks / "sitecustomize.py").write_text(_REDIRECT % (link.ports, link.ports))

    def start(self, *options: str, **variables: str) -> None:
        """Start `synod run --edge`, without waiting for it."""
        hooks = os.pathsep.join(filter(None, [str(self._hooks), os.environ.get("PYTHONPATH")]))
        words = ["run", "shop:app", f"--edge={self.file}", f"--port={self.port}", "--linger=0", *options]
        self.launch(*words, PYTHONPATH=hooks, **variables)


class Headquarters(Place):
    """The only machine of the cell.

    Attributes:
        cell: its client address.
    """

    def __init__(self, path: Path) -> None:
        self._ports = free_ports(8)  # client, peer, HTTP, public, and four internal ones
        super().__init__(path, "hq", self._ports[3])
        self.secret = Secret.new(time.time())
        self.cell = f"127.0.0.1:{self._ports[0]}"
        self.sites: list[Site] = []

    def start(self, *options: str, app: str | None = SHOP, **variables: str) -> None:
        """Run an application, which the sites run too, or with None only the replica. Wait until it is ready."""
        variables = {"SYNOD_SECRET": self.secret.reveal(), "SYNOD_HOST": self.cell, **variables}
        if app is None:
            self.launch("up", f"--join={self.cell}", *options, **variables)
            self.says("the cell is ready")
            return
        (self.path / "shop.py").write_text(app)
        ports = [f"--port={self.port}", f"--internal-ports={self._ports[4]}-{self._ports[-1]}"]
        self.launch("run", "shop:app", f"--join={self.cell}", *ports, "--linger=0", *options, **variables)
        self.ready()

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run an operator's command."""
        return synod(*words, cell=self.cell, environment={"SYNOD_SECRET": self.secret.reveal()}, cwd=self.path)

    def add(self, name: str = "store-17") -> Site:
        """Add a site, which is not started yet."""
        done = self.command("member", "add-edge", name)
        assert done.returncode == 0, done.stderr
        self.sites.append(Site(self.path, name, Link([self._ports[1], *self._ports[4:]])))
        return self.sites[-1]

    def close(self) -> None:
        for site in self.sites:
            site.kill()
            site.link.close()
        self.kill()


@pytest.fixture
def headquarters(tmp_path: Path) -> Iterator[Headquarters]:
    with contextlib.closing(Headquarters(tmp_path)) as made:
        yield made
