"""Start and stop what `bench.state` compares: the stores, and an instance of the counter in front of each.

Everything listens only on loopback.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Mapping
from functools import partial
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from ._keyed_systems import Redis
from ._proc import tree_cpu_s
from .peers import ANSWER_S, Peer, Processes, fetched, free_ports

_GROUP: Final = "`pip install --group bench`"


def app_command(app: str, name: str, port: int, *, cell: str = "", store: str = "") -> list[str]:
    return [sys.executable, "-m", "bench._state_app", app, name, str(port), cell, store]


def _output_of(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def accepts_writes(port: int) -> bool:
    try:
        fetched(urllib.request.Request(f"http://127.0.0.1:{port}/items/warm/add", method="POST"), ANSWER_S)
    except OSError:
        return False
    return True


class Parents(Processes):
    """Processes that must end their children themselves, which SIGKILL would leave running."""

    def kill(self, number: int) -> None:
        process = self.running[number]
        assert process is not None
        process.send_signal(signal.SIGINT)
        process.wait()
        self.running[number] = None


class Postgres(Peer):
    """One PostgreSQL server with its default settings, which sync each commit."""

    name = "PostgreSQL"

    @staticmethod
    def programs() -> Path | None:
        """Return the directory of the server's programs, which Debian keeps out of PATH."""
        found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
        return None if found is None else Path(found).resolve().parent

    @classmethod
    def missing(cls) -> str | None:
        if cls.programs() and find_spec("asyncpg"):
            return None
        return f"`apt-get install postgresql` and {_GROUP}"

    def begin(self) -> None:
        self.ports = free_ports(1)
        user = None if os.geteuid() else "nobody"  # the server refuses to run as root
        if user is not None:
            shutil.chown(self.directory, user)
        data = str(self.directory / "data")
        initdb = [f"{self.programs()}/initdb", "--no-sync", "--no-locale", "-EUTF8", "-Atrust", "-Upostgres", data]
        subprocess.run(initdb, user=user, cwd=self.directory, check=True, capture_output=True)
        self.processes = Parents(self.directory)
        self.processes.popen = partial(subprocess.Popen, user=user, cwd=self.directory)
        self.processes.add([f"{self.programs()}/postgres", "-D", data, "-h127.0.0.1", f"-p{self.ports[0]}", "-k", ""])
        self.processes.start(0)

    def serving(self) -> bool:
        asked = [f"{self.programs()}/pg_isready", "--quiet", "-h127.0.0.1", f"-p{self.ports[0]}", "-Upostgres"]
        return subprocess.run(asked, check=False).returncode == 0

    def version(self) -> str:
        return _output_of(f"{self.programs()}/postgres", "--version").split()[2]


class SyncedRedis(Redis):
    """One Redis server that syncs its log before it acknowledges a write."""

    options = ("--appendonly", "yes", "--appendfsync", "always", "--save", "")

    @staticmethod
    def missing() -> str | None:
        if shutil.which("redis-server") and find_spec("redis"):
            return None
        return f"`apt-get install redis-server` and {_GROUP}"


class PySyncObj(Peer):
    """Three instances of the counter, each of which is a Raft node. Callers use the first."""

    name = "PySyncObj"

    @staticmethod
    def missing() -> str | None:
        return None if find_spec("pysyncobj") else _GROUP

    def begin(self) -> None:
        ports = free_ports(6)
        self.ports, nodes = ports[:3], [f"127.0.0.1:{port}" for port in ports[3:]]
        for number, port in enumerate(self.ports):
            own_first = ",".join(nodes[number:] + nodes[:number])
            self.processes.add(app_command("pysyncobj", f"{self.directory}/{number}", port, store=own_first))
            self.processes.start(number)

    def serving(self) -> bool:
        return all(map(accepts_writes, self.ports))

    def version(self) -> str:
        return metadata.version("pysyncobj")


class Restate(Peer):
    """One instance of the counter, and one Restate server, which takes the callers' requests. Its telemetry is off."""

    name = "Restate"
    app = "restate"

    @staticmethod
    def missing() -> str | None:
        if not (shutil.which("restate-server") and find_spec("restate")):
            return f"{_GROUP}, and `restate-server` on PATH, from the npm package @restatedev/restate-server"
        if [name for _, name in socket.if_nameindex()] != ["lo"]:
            return (
                "a network with only loopback, because it contacts GitHub at each start. Use "
                "`unshare --net` as root, and then `ip link set lo up`"
            )
        return None

    def begin(self) -> None:
        ingress, self.admin_port, node, self.app_port = free_ports(4)
        self.ports = [ingress]

        def bound(port: int) -> str:
            return f'bind-address = "127.0.0.1:{port}"\nadvertised-address = "http://127.0.0.1:{port}"\n'

        config = self.directory / "restate.toml"
        config.write_text(
            f'base-dir = "{self.directory}/data"\ndisable-telemetry = true\nlog-filter = "warn"\n'
            'listen-mode = "tcp"\nbind-ip = "127.0.0.1"\nadvertised-host = "127.0.0.1"\n'
            # Both make it cheaper: few partitions for few cores, and no journal of completed calls.
            'default-num-partitions = 4\ndefault-journal-retention = "0s"\n'
            f"{bound(node)}[admin]\n{bound(self.admin_port)}[ingress]\n{bound(ingress)}"
        )
        self.processes = Parents(self.directory)  # npm's command is a script that starts the server
        self.processes.add(app_command(self.app, "restate", self.app_port))
        self.processes.add(["restate-server", "--config-file", str(config)], {"DO_NOT_TRACK": "1"})
        self.processes.start(0)
        self.processes.start(1)

    def serving(self) -> bool:
        """Register the counter, which may be repeated, and try a write."""
        deployment = json.dumps({"uri": f"http://127.0.0.1:{self.app_port}", "use_http_11": True}).encode()
        url = f"http://127.0.0.1:{self.admin_port}/deployments"
        try:
            fetched(urllib.request.Request(url, deployment, {"content-type": "application/json"}), ANSWER_S)
        except OSError:
            return False
        return accepts_writes(self.ports[0])

    def version(self) -> str:
        return _output_of("restate-server", "--version").split()[1]


class Instance(Peer):
    """One instance of the counter, or several.

    Args:
        directory: an empty one, its own. Its name is that of the service, and of the table.
        app: one of `_state_app.APPS`, or `MODULE:FUNCTION`.
        cell: None for an application that is not a `Service`.
        store: None if the cell or the instance's memory is the store.
        environment: more variables for the instance.
        count: how many instances, each on a port of its own.
    """

    def __init__(
        self,
        directory: Path,
        app: str,
        *,
        cell: Peer | None = None,
        store: Peer | None = None,
        environment: Mapping[str, str] | None = None,
        count: int = 1,
    ) -> None:
        super().__init__(directory, count)
        self.name = directory.name
        self.ports = free_ports(count)
        hosts = {"cell": cell.hosts if cell else "", "store": store.hosts if store else ""}
        for port in self.ports:
            self.processes.add(app_command(app, self.name, port, **hosts), environment)
        self.servers = [server for server in (cell, store) if server is not None]

    def begin(self) -> None:
        for number in range(self.replicas):
            self.processes.start(number)

    def serving(self) -> bool:
        return all(map(accepts_writes, self.ports))


def cpu_s_of(front: Peer) -> tuple[float, float]:
    """Return the CPU seconds of the instances that handle the writes, and of all other processes that take part."""
    systems, count = ([front, *front.servers], front.replicas) if isinstance(front, Instance) else ([front], 1)
    seconds = [tree_cpu_s(one.pid) for system in systems for one in system.processes.running if one]
    return sum(seconds[:count]), sum(seconds[count:])
