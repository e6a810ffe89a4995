"""Start and stop what `bench.keys` compares: the instances of each way, and the servers behind them."""

import asyncio
import contextlib
import gc
import shutil
import socket
import subprocess
import sys
import urllib.request
from collections import defaultdict
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

import synod
from synod.formats.services import Instance
from synod.framework.directory import Directory
from synod.tools.runner._instance import YOUNG_OBJECTS_MAX

from ._keyed_app import TLS, YOUNG_OBJECTS
from .peers import ANSWER_S, Peer, SynodCell, ZooKeeper, fetched, free_ports, zookeeper_command

BODY: Final = b'{"count": 12}'
TABLE_S: Final = 60.0
"""Longest wait until each key has an owner."""
SETTLED_S: Final = 0.5
"""The keys have stopped moving between the instances when the table has not changed for this long."""


class Redis(Peer):
    """One Redis server with its own defaults."""

    name = "Redis"
    options: Sequence[str] = ()

    def begin(self) -> None:
        self.ports = free_ports(1)
        place = ["--bind", "127.0.0.1", "--port", str(self.ports[0]), "--dir", str(self.directory)]
        self.processes.add(["redis-server", *place, *self.options])
        self.processes.start(0)

    def leader(self) -> int:
        return 0

    def serving(self) -> bool:
        return all(map(_listens, self.ports))

    def version(self) -> str:
        done = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True)
        return done.stdout.partition("v=")[2].partition(" ")[0]


def _listens(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=2).close()
    except OSError:
        return False
    return True


class Way(NamedTuple):
    """A way to serve the application.

    Attributes:
        title: in the tables.
        app: `service`, or one of `_keyed_app.WAYS`.
        servers: the system that excludes.
        environment: more variables for the instances.
        knows_owners: whether the caller sends each write to the owner of its key, as `synod.Transport` does.
            The cost of `Transport` itself is not included.
        turn_factor: lengthens the turns of a slow way, whose first responses would otherwise take most of a turn.
    """

    title: str
    app: str
    servers: type[Peer] | None = None
    environment: Mapping[str, str] | None = None
    knows_owners: bool = False
    turn_factor: int = 1

    def missing(self) -> str | None:
        """Return what must be installed first, if anything."""
        if self.servers is Redis and not (shutil.which("redis-server") and find_spec("redis")):
            return "`apt-get install redis-server` and `pip install --group bench`"
        if self.servers is ZooKeeper and not (zookeeper_command() and find_spec("kazoo")):
            return "`apt-get install zookeeper` and `pip install kazoo`"
        return None


BARE: Final = Way("bare", "bare")
CONTROL: Final = Way("bare again", "bare")
UNTUNED: Final = Way("bare, default collector", "bare", None, {YOUNG_OBJECTS: str(gc.get_threshold()[0])})
SERVICE: Final = Way("Service", "service", SynodCell)
OVER_TLS: Final = Way("Service, TLS", "service", SynodCell, {TLS: "1"})
TABLE: Final = Way("Service, table", "service", SynodCell, knows_owners=True)
REDIS: Final = Way("redis-py", "redis_py", Redis)
KEYED_REQUESTS: Final = Way("KeyedRequests", "keyed_requests", SynodCell, turn_factor=2)
KAZOO: Final = Way("kazoo", "kazoo", ZooKeeper, turn_factor=5)


def of_checkout(way: Way, checkout: Path) -> Way:
    """Return the same way with the synod of another checkout.

    Raises:
        SystemExit: the directory is not a checkout.
    """
    source = checkout.resolve() / "src"
    if not (source / "synod").is_dir():
        raise SystemExit(f"{checkout} is not a checkout of synod: it has no src/synod")
    environment = {**(way.environment or {}), "PYTHONPATH": str(source)}
    return way._replace(title=f"{way.title} of {checkout}", environment=environment)


async def settled_table(hosts: str, service: str, instances: int) -> Directory:
    """Return the table of a service once its keys have stopped moving between so many instances."""
    async with synod.Cell(hosts) as cell, asyncio.timeout(TABLE_S):
        directory = Directory(cell, service)
        await directory.start()
        while True:
            before = directory.table
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(directory.changed(), SETTLED_S)
            owners = set(directory.table.owners)
            if directory.table is before and None not in owners and len(owners) == instances:
                break
        await directory.stop()
    return directory


class Instances(Peer):
    """The instances of one way, each on a port of its own.

    Args:
        directory: an empty one, its own. Its name is that of the service.
        replicas: how many.
        way: how they serve.
        servers: the system that excludes, already running; None if there is none.
    """

    def __init__(self, directory: Path, replicas: int, way: Way, servers: Peer | None) -> None:
        super().__init__(directory, replicas)
        self.name = way.title
        self.way = way
        self.servers = servers
        self._table: Directory | None = None

    def begin(self) -> None:
        self.directory.mkdir(parents=True)
        self.ports = free_ports(self.replicas)
        hosts = "" if self.servers is None else self.servers.hosts
        for number, port in enumerate(self.ports):
            command = [sys.executable, "-m", "bench._keyed_app", self.way.app, hosts, str(port), self.directory.name]
            self.processes.add(command, {YOUNG_OBJECTS: str(YOUNG_OBJECTS_MAX), **(self.way.environment or {})})
            self.processes.start(number)

    def serving(self) -> bool:
        """Whether each instance has answered a write, for which it needs its servers."""
        headers = {"content-type": "application/json"}
        try:
            for port in self.ports:
                fetched(urllib.request.Request(f"http://127.0.0.1:{port}/items/warm", BODY, headers), ANSWER_S)
        except OSError:
            return False
        return True

    async def settle(self) -> None:
        """Wait until the instances of a `Service` have divided the keys among themselves."""
        if self.way.app != "service":
            return
        assert self.servers is not None
        self._table = directory = await settled_table(self.servers.hosts, self.directory.name, self.replicas)
        if self.way.environment and TLS in self.way.environment:
            assert all(instance.certificate for instance in directory.instances.values()), "they must use TLS"

    def loads(self, requests: Sequence[bytes]) -> list[tuple[int, Sequence[bytes]]]:
        """Return what to send to which port: everything to each, or the writes to its keys to each internal port."""
        if not self.way.knows_owners:
            return [(port, requests) for port in self.ports]
        assert self._table is not None
        found: dict[Instance, list[bytes]] = defaultdict(list)
        for request in requests:
            owner = self._table.owner_of(request.split(b" ", 2)[1].decode())
            assert owner is not None
            found[owner].append(request.replace(b"\r\n", b"\r\nsynod-secret: %b\r\n" % owner.secret.encode(), 1))
        return [(int(owner.address.rpartition(":")[2]), own) for owner, own in found.items()]
