"""Start and stop the compared systems: a cell of synod, Debian's Apache ZooKeeper, Debian's etcd.

Each has its own directory and free loopback ports, and syncs its data to disk before each acknowledgement, as its
package configures it. The interop tests use them as well.
"""

import atexit
import contextlib
import functools
import itertools
import json
import os
import random
import secrets
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from synod.core.storage import Identity, RealFileSystem, format_directory
from synod.server import load_config

JARS: Final = Path("/usr/share/java")
ZOOKEEPER_NEEDS: Final = (
    "zookeeper",
    "zookeeper-jute",
    "slf4j-api",
    "slf4j-nop",
    "netty-buffer",
    "netty-codec",
    "netty-common",
    "netty-handler",
    "netty-resolver",
    "netty-transport",
    "netty-transport-native-epoll",
    "netty-transport-native-unix-common",
    "metrics-core",
    "snappy-java",
    "commons-io",
    "commons-cli",
)
COMPILED_PYTHON: Final = Path(__file__).parent.parent / ".venv-compiled" / "bin" / "python"
"""An environment whose synod has a compiled core; `make compiled` creates it."""

SERVES_WITHIN_S: Final = 60.0
"""Longest wait for a started system; a JVM on a busy machine is slow."""

LOOK_S: Final = 2.0
"""Timeout of a status request whose failure is expected, as when searching the leader."""

ANSWER_S: Final = 20.0
"""Timeout of other requests; long, because the machine may be busy."""


PORTS: Final = range(10_000, 20_000)
"""Below the range of ephemeral ports and of the ports that `synod up` chooses. Otherwise another process might take a
port before its server binds it, or while the server is down."""
SLICE: Final = 500


@functools.cache
def _own_ports() -> Iterator[int]:
    """Return the ports of this process in an endless cycle, so that a port is reused as late as possible.

    Each process that starts servers reserves a slice, by a socket name that only one process can bind.
    """
    slices = [PORTS[begin : begin + SLICE] for begin in range(0, len(PORTS), SLICE)]
    random.Random(os.getpid()).shuffle(slices)
    for own in slices:
        claim = socket.socket(socket.AF_UNIX)
        with contextlib.suppress(OSError):
            claim.bind(f"\0synod-ports-{own.start}")
            atexit.register(claim.close)
            break
        claim.close()
    return itertools.cycle(own)


@functools.cache
def _opener(context: ssl.SSLContext | None) -> urllib.request.OpenerDirector:
    """Return what sends requests with a context. `urlopen` would make it anew for each request, which takes 5 ms."""
    by = [] if context is None else [urllib.request.HTTPSHandler(context=context)]
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), *by)


def fetched(request: str | urllib.request.Request, timeout_s: float, context: ssl.SSLContext | None = None) -> bytes:
    """Return the body of an answer over HTTP.

    Raises:
        OSError: no server answers, or it refuses.
    """
    try:
        with _opener(context).open(request, timeout=timeout_s) as answer:
            body: bytes = answer.read()
    except urllib.error.HTTPError as refusal:
        refusal.close()  # otherwise it keeps the connection open
        raise
    return body


def free_ports(count: int) -> list[int]:
    """Return consecutive free ports of 127.0.0.1.

    Raises:
        RuntimeError: there are not enough.
    """
    found: list[int] = []
    for port in itertools.islice(_own_ports(), 2 * SLICE):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                found.clear()
                continue
        if found and port != found[-1] + 1:
            found.clear()
        found.append(port)
        if len(found) == count:
            return found
    raise RuntimeError(f"there are no {count} free ports on 127.0.0.1")


def four_letter_word(port: int, word: bytes, timeout_s: float = ANSWER_S) -> str:
    """Return a server's answer to a four-letter word of the ZooKeeper protocol, such as `srvr`.

    Raises:
        OSError: the server does not answer.
    """
    with socket.create_connection(("127.0.0.1", port), timeout=timeout_s) as connection:
        connection.sendall(word)
        answer = b""
        while data := connection.recv(65_536):
            answer += data
    return answer.decode(errors="replace")


def zookeeper_mode(port: int) -> str:
    """Return `leader`, `follower` or `standalone`; empty if the server does not serve."""
    with contextlib.suppress(OSError):
        for line in four_letter_word(port, b"srvr", LOOK_S).splitlines():
            if line.startswith("Mode: "):
                return line.removeprefix("Mode: ")
    return ""


def resident_bytes(pid: int) -> int:
    """Return the resident memory (RSS) of a process."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    return 0


class Processes:
    """Processes, numbered from 0, with operations for faults."""

    popen = staticmethod(subprocess.Popen)
    """Starts a process. The tests replace it by something quicker for synod."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.commands: list[Sequence[str]] = []
        self.environments: list[Mapping[str, str]] = []
        self.running: list[subprocess.Popen[bytes] | None] = []

    def add(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        """Add a command, which `start` runs."""
        self.commands.append(command)
        self.environments.append({**os.environ, **(environment or {})})
        self.running.append(None)

    def start(self, number: int) -> None:
        """Start a process, or start it again."""
        with (self.directory / f"output-{number}").open("ab") as output:
            self.running[number] = self.popen(
                self.commands[number], env=self.environments[number], stdout=output, stderr=output
            )

    def pid(self, number: int) -> int:
        """Return the id of a process."""
        process = self.running[number]
        assert process is not None
        return process.pid

    def kill(self, number: int) -> None:
        """Kill a process (SIGKILL)."""
        process = self.running[number]
        assert process is not None
        process.kill()
        process.wait()
        self.running[number] = None

    def pause(self, number: int) -> None:
        """Pause a process (SIGSTOP); its connections stay open."""
        os.kill(self.pid(number), signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """Continue a process (SIGCONT)."""
        os.kill(self.pid(number), signal.SIGCONT)

    def stop(self) -> None:
        """End all processes."""
        for number, process in enumerate(self.running):
            if process is not None:
                self.kill(number)

    def output(self, number: int) -> str:
        """Return the last output of a process."""
        path = self.directory / f"output-{number}"
        return path.read_text(errors="replace")[-2_000:] if path.exists() else ""


class Peer:
    """A system of several servers; a context manager that runs it.

    Args:
        directory: an empty one, its own.
        replicas: how many servers.
    """

    name = ""
    tls: ssl.SSLContext | None = None
    """The TLS context for clients; None for plain text."""

    def __init__(self, directory: Path, replicas: int) -> None:
        self.directory = directory
        self.replicas = replicas
        self.ports: list[int] = []
        self.processes = Processes(directory)

    @property
    def hosts(self) -> str:
        """`host:port,host:port,...` of the client ports."""
        return ",".join(f"127.0.0.1:{port}" for port in self.ports)

    def __enter__(self) -> Self:
        self.directory.mkdir(parents=True, exist_ok=True)
        try:
            self.begin()
            self.wait_serving()
        except BaseException:
            self.processes.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.processes.stop()

    def begin(self) -> None:
        """Write the configs and start all servers, without waiting for them."""
        raise NotImplementedError

    def leader(self) -> int | None:
        """Return the number of the leader; None if there is none."""
        raise NotImplementedError

    def serving(self) -> bool:
        """Whether all running servers accept clients."""
        raise NotImplementedError

    def version(self) -> str:
        """Return the version of the system."""
        raise NotImplementedError

    def wait_serving(self, timeout_s: float = SERVES_WITHIN_S) -> None:
        """Wait until all servers accept clients.

        Raises:
            RuntimeError: a server ended, or it took too long.
        """
        began = time.monotonic()
        while not self.serving():
            for number, process in enumerate(self.processes.running):
                if process is not None and process.poll() is not None:
                    raise RuntimeError(f"{self.name} {number} ended by itself: {self.processes.output(number)}")
            passed = time.monotonic() - began
            if passed > timeout_s:
                raise RuntimeError(f"{self.name} does not serve after {timeout_s:.0f} s: {self.processes.output(0)}")
            time.sleep(min(0.02 + passed / 10, 0.1))  # a server that starts needs the cores itself


def zookeeper_command() -> list[str] | None:
    """Return the beginning of the command that runs a server; None if ZooKeeper is not installed."""
    java = shutil.which("java")
    jars = [JARS / f"{name}.jar" for name in ZOOKEEPER_NEEDS]
    if java is None or not jars[0].exists():
        return None
    return [java, "-cp", ":".join(map(str, jars))]


class ZooKeeper(Peer):
    """Apache ZooKeeper, one server or an ensemble.

    Args:
        directory: an empty one, its own.
        replicas: how many servers.
        tick_ms: its `tickTime`; the minimum session timeout is twice that.
        jvm: additional options of the Java virtual machine.
        settings: additional lines of zoo.cfg.
        observers: how many of the servers, the last ones, never vote.
    """

    name = "ZooKeeper"

    def __init__(
        self,
        directory: Path,
        replicas: int = 3,
        *,
        tick_ms: int = 2_000,
        jvm: Sequence[str] = (),
        settings: Mapping[str, object] | None = None,
        observers: int = 0,
    ) -> None:
        super().__init__(directory, replicas)
        self.tick_ms = tick_ms
        self.jvm = jvm
        self.settings = settings or {}
        self._voters = replicas - observers
        watching: Mapping[str, object] = {"peerType": "observer"}
        self.each: Sequence[Mapping[str, object]] = [{}] * self._voters + [watching] * observers
        """Settings of single servers."""
        self.word_ports: list[int] = []  # for four-letter words, without TLS

    def begin(self) -> None:
        command = zookeeper_command()
        if command is None:
            raise RuntimeError("Apache ZooKeeper is not installed")
        ports = free_ports(3 * self.replicas)
        self.ports = self.word_ports = ports[: self.replicas]
        servers = "".join(
            f"server.{i + 1}=127.0.0.1:{ports[self.replicas + i]}:{ports[2 * self.replicas + i]}"
            f"{'' if i < self._voters else ':observer'}\n"
            for i in range(self.replicas)
        )
        for i in range(self.replicas):
            home = self.directory / f"server-{i + 1}"
            (home / "data").mkdir(parents=True, exist_ok=True)
            (home / "data" / "myid").write_text(f"{i + 1}\n")
            config = home / "zoo.cfg"
            config.write_text(
                f"tickTime={self.tick_ms}\ninitLimit=10\nsyncLimit=5\ndataDir={home}/data\n"
                f"clientPort={self.ports[i]}\nclientPortAddress=127.0.0.1\nmaxClientCnxns=0\n"
                "admin.enableServer=false\n4lw.commands.whitelist=*\n"
                + "".join(f"{key}={value}\n" for key, value in {**self.settings, **self.each[i]}.items())
                + (servers if self.replicas > 1 else "")
            )
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            self.processes.add([command[0], *self.jvm, *command[1:], main, str(config)])
            self.processes.start(i)

    def serving(self) -> bool:
        modes = [zookeeper_mode(port) for port in self.word_ports]
        return all(modes) and (self.replicas == 1 or "leader" in modes)

    def leader(self) -> int | None:
        for number, port in enumerate(self.word_ports):
            if self.processes.running[number] is not None and zookeeper_mode(port) == "leader":
                return number
        return None

    def version(self) -> str:
        first = four_letter_word(self.word_ports[0], b"srvr").splitlines()[0]
        return first.removeprefix("Zookeeper version: ").partition("-")[0].partition(",")[0]


class Etcd(Peer):
    """etcd, used by gRPC or through its JSON gateway."""

    name = "etcd"
    options: Sequence[str] = ()

    def __init__(self, directory: Path, replicas: int = 3) -> None:
        super().__init__(directory, replicas)

    def begin(self) -> None:
        binary = shutil.which("etcd")
        if binary is None:
            raise RuntimeError("etcd is not installed")
        self.ports = self._gateway_ports = free_ports(self.replicas)
        scheme = "http" if self.tls is None else "https"
        if self.tls is not None:
            self._gateway_ports = free_ports(self.replicas)  # for status requests, without TLS
        peers = [f"{scheme}://127.0.0.1:{port}" for port in free_ports(self.replicas)]
        cluster = ",".join(f"r{i}={url}" for i, url in enumerate(peers))
        for i, peer in enumerate(peers):
            client = ",".join({f"{scheme}://127.0.0.1:{self.ports[i]}", f"http://127.0.0.1:{self._gateway_ports[i]}"})
            self.processes.add(
                [
                    binary,
                    f"--name=r{i}",
                    f"--data-dir={self.directory}/r{i}",
                    f"--listen-client-urls={client}",
                    f"--advertise-client-urls={client}",
                    f"--listen-peer-urls={peer}",
                    f"--initial-advertise-peer-urls={peer}",
                    f"--initial-cluster={cluster}",
                    "--initial-cluster-state=new",
                    "--log-level=error",
                    *self.options,
                ],
                {"ETCD_UNSUPPORTED_ARCH": os.uname().machine},
            )
            self.processes.start(i)

    def ask(self, number: int, path: str, document: object) -> dict[str, object]:
        """Send a request through the JSON gateway."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self._gateway_ports[number]}{path}", data=json.dumps(document).encode()
        )
        found: dict[str, object] = json.loads(fetched(request, 2))
        return found

    def serving(self) -> bool:
        try:
            return all(
                "leader" in self.ask(number, "/v3/maintenance/status", {})
                for number, process in enumerate(self.processes.running)
                if process is not None
            )
        except OSError, ValueError:
            return False

    def leader(self) -> int | None:
        for number, process in enumerate(self.processes.running):
            with contextlib.suppress(OSError, ValueError):
                if process is None:
                    continue
                status = self.ask(number, "/v3/maintenance/status", {})
                header = status["header"]
                assert isinstance(header, dict)
                if status.get("leader") == header.get("member_id"):
                    return number
        return None

    def version(self) -> str:
        return str(self.ask(0, "/v3/maintenance/status", {}).get("version", ""))


def format_replica(config: Path) -> None:
    """Do the same as `synod format CONFIG`, without the cost of another process."""
    loaded = load_config(str(config), ())
    identity = Identity(loaded.id, loaded.incarnation, loaded.configuration, secrets.randbits(62) + 1)
    format_directory(RealFileSystem(), loaded.data_dir, identity)


def _is_of_this_version(python: str) -> bool:
    return "PYTHONPATH" not in os.environ and python in (sys.executable, str(COMPILED_PYTHON))


class SynodCell(Peer):
    """A cell of synod. Each replica is a process, started as users start it.

    Args:
        directory: an empty one, its own.
        replicas: how many.
        settings: keys of the config, such as `{"session.timeout_ms_min": 1000}`.
        pythons: interpreters with synod installed, which the replicas use in turn.
    """

    name = "synod"

    def __init__(
        self,
        directory: Path,
        replicas: int = 3,
        *,
        settings: Mapping[str, object] | None = None,
        pythons: Sequence[str] = (sys.executable,),
    ) -> None:
        super().__init__(directory, replicas)
        self.settings = settings or {}
        self.pythons = pythons
        self.http_ports: list[int] = []

    def format(self) -> None:
        """Write the configs, and format all data directories."""
        ports = free_ports(3 * self.replicas)
        self.ports = ports[: self.replicas]
        peer_ports = ports[self.replicas : 2 * self.replicas]
        self.http_ports = ports[2 * self.replicas :]
        cell_id = secrets.token_hex(16)
        peers = "".join(f'[[peers]]\nid = {i + 1}\naddress = "127.0.0.1:{port}"\n' for i, port in enumerate(peer_ports))
        overrides = [part for key, value in self.settings.items() for part in ("--set", f"{key}={value}")]
        for i in range(self.replicas):
            config = self.directory / f"replica-{i + 1}.toml"
            config.write_text(
                f'id = {i + 1}\ncell_id = "{cell_id}"\ndata_dir = "replica-{i + 1}"\n'
                f'[listen]\nclient = "127.0.0.1:{self.ports[i]}"\npeer = "127.0.0.1:{peer_ports[i]}"\n'
                f'http = "127.0.0.1:{self.http_ports[i]}"\n{peers}'
            )
            python = self.pythons[i % len(self.pythons)]
            synod = [python, "-m", "synod"]
            if python == sys.executable and "PYTHONPATH" not in os.environ:
                format_replica(config)
            else:  # may be another version, which must format the directory itself
                with self.processes.popen([*synod, "format", str(config)], stderr=subprocess.DEVNULL) as formatting:
                    assert formatting.wait() == 0, config
            # Skips a wait for other members, which a new cell does not need. Another version may not know this key.
            new = ["--set", "timing.first_wait_ms=0"] if _is_of_this_version(python) else []
            self.processes.add([*synod, "serve", str(config), *overrides, *new])

    def begin(self) -> None:
        if not self.processes.commands:
            self.format()
        for number in range(self.replicas):
            self.processes.start(number)

    def status(self, number: int, timeout_s: float = ANSWER_S) -> dict[str, object]:
        """Return the status of a replica.

        Raises:
            OSError: it does not answer.
        """
        found: dict[str, object] = json.loads(self.get(number, "/status", timeout_s))
        return found

    def get(self, number: int, path: str, timeout_s: float = ANSWER_S) -> bytes:
        """Return a replica's answer over HTTP.

        Raises:
            OSError: it does not answer, or refuses.
        """
        return fetched(f"http://127.0.0.1:{self.http_ports[number]}{path}", timeout_s)

    def serving(self) -> bool:
        for number, process in enumerate(self.processes.running):
            if process is None:
                continue
            try:
                self.get(number, "/readyz", 2)
            except OSError:
                return False
        return True

    def leader(self) -> int | None:
        for number, process in enumerate(self.processes.running):
            with contextlib.suppress(OSError, ValueError):
                if process is not None and self.status(number, LOOK_S)["role"] == "leader":
                    return number
        return None

    def version(self) -> str:
        status = self.status(0)
        return f"{status['version']} ({'compiled' if status['compiled'] else 'pure Python'})"
