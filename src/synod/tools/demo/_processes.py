"""The processes of the demo: a cell under `synod up`, and each instance of the service under its own `synod run`.

With a separate `synod run` and a separate address, each instance behaves as if it ran on its own machine.
"""

import json
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

from synod.admin import REQUEST_ERRORS, AdminClient, ReplicaStatus
from synod.base import SynodError
from synod.processes import ChildProcess
from synod.runtime import platform
lazy from synod.server import free_ports

REPLICAS: Final = 3
START_S: Final = 60.0
STOP_S: Final = 10.0
STATUS_S: Final = 2.0
POLL_S: Final = 0.05  # polling: replicas do not announce the leader


_direct = build_opener(ProxyHandler({}))


def status_of(url: str, timeout: float) -> ReplicaStatus:
    """Return the status of a replica.

    Args:
        url: of its HTTP port.
        timeout: in seconds.

    Raises:
        OSError: it does not respond. The other `REQUEST_ERRORS` are possible as well.
    """
    with AdminClient(urlsplit(url).netloc, timeout) as client:
        return client.status()


class NotStarted(SynodError):
    """A process of the demo did not start."""


class Process:
    """A Python child process that prints a line once it is serving, and exits on SIGTERM.

    Args:
        arguments: for the Python interpreter.
        log: the file for its stderr.
        environment: additional variables.
    """

    def __init__(self, arguments: list[str], log: Path, environment: Mapping[str, str] | None = None) -> None:
        # The processes talk only to each other, so they must not use the proxy of the environment.
        direct = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self.child = ChildProcess(
            [sys.executable, *arguments], log, environment={**direct, **(environment or {})}, pipe_stdout=True
        )

    def greeting(self) -> dict[str, Any]:
        """Wait for a line, and parse it as JSON.

        Raises:
            NotStarted: the child ended, or printed nothing in time; the message contains its last line.
        """
        greeting: dict[str, Any] = json.loads(self._line())
        return greeting

    def wait_for(self, text: str) -> None:
        """Wait for a line that contains a text.

        Raises:
            NotStarted: the child ended, or printed nothing in time; the message contains its last line.
        """
        while text not in self._line():
            pass

    def _line(self) -> str:
        line = self.child.read_line(START_S)
        if not line:
            raise NotStarted(f"a process of the demo did not start: {self._last_error()}")
        return line

    def _last_error(self) -> str:
        lines = self.child.log_tail(1)
        return lines[-1].removeprefix("synod: ") if lines else f"it printed nothing within {START_S:g} s"

    def wait(self) -> None:
        """Wait until the child has exited; kill it if that takes too long."""
        self.child.wait_or_kill(STOP_S)


class Replicas:
    """A cell of three replicas, run by `synod up --restart`."""

    def __init__(self, directory: Path) -> None:
        port = free_ports(REPLICAS).start
        options = ["--replicas", str(REPLICAS), "--client-port", str(port), "--data-dir", str(directory / "cell")]
        self._process = Process(
            ["-m", "synod", "up", "--json", "--restart", *options],
            directory / "cell.log",
        )
        try:
            announced = self._process.greeting()
        except BaseException:
            self.stop()
            raise
        self.hosts: str = announced["cell"]
        self.urls = [f"http://{row['http']}" for row in announced["replicas"]]
        self._pids: dict[int, int] = {row["id"]: row["pid"] for row in announced["replicas"]}

    def kill_leader(self) -> str:
        """Kill the leader, as soon as there is one, and return its name for messages. `synod up` restarts it.

        Raises:
            NotStarted: no replica leads or answers for a long time.
        """
        until = time.monotonic() + START_S
        while time.monotonic() < until:
            for url in self.urls:
                try:
                    status = status_of(url, STATUS_S)
                except REQUEST_ERRORS:
                    continue
                if status["role"] == "leader":
                    os.kill(self._pids[status["id"]], platform.SIGKILL)
                    return f"replica {status['id']}, the leader"
            time.sleep(POLL_S)
        raise NotStarted("the demo's cell has no leader")

    def stop(self) -> None:
        """Stop the cell, and wait for its end."""
        self._process.child.terminate()
        self._process.wait()


class Instance:
    """An instance of the service under `synod run`, which restarts it after a kill.

    Args:
        name: the instance's name.
        port: for callers that do not use `synod.Transport`.
        hosts: the cell's addresses.
        directory: for the log.
        environment: the variables that the module `instance` reads.
    """

    def __init__(self, name: str, port: int, hosts: str, directory: Path, environment: Mapping[str, str]) -> None:
        self.address = f"http://127.0.0.1:{port}"
        self._process = Process(
            [
                "-m",
                "synod",
                "run",
                "synod.tools.demo.instance:app",
                "--port",
                str(port),
                "--cell",
                hosts,
                "--linger",
                "0.2",
            ],
            directory / f"instance-{name}.log",
            {**environment, "SYNOD_DEMO_INSTANCE": name},
        )

    def wait_until_ready(self) -> None:
        """Wait until the first process serves.

        Raises:
            NotStarted: it does not start.
        """
        self._process.wait_for("Ctrl-C stops")

    def pid(self, after: int = 0) -> int:
        """Return the id of the process that serves; wait for the next one while there is none.

        Args:
            after: the id of a process that was killed.

        Raises:
            NotStarted: no process serves.
        """
        until = time.monotonic() + START_S
        while time.monotonic() < until:
            try:
                with _direct.open(f"{self.address}/process", timeout=START_S) as answer:
                    pid = int(json.load(answer)["pid"])
            except OSError:  # the killed process had taken the connection
                continue
            if pid != after:
                return pid
        raise NotStarted(f"the instance at {self.address} is not serving")

    def restart(self) -> None:
        """Replace the process by a new one, as for a new version; return when the old one has handed over everything.

        Raises:
            NotStarted: the new one does not start.
        """
        self._process.child.send_signal(platform.SIGHUP)
        self._process.wait_for("restarted")

    def terminate(self) -> None:
        """Send SIGTERM; call `wait` afterwards."""
        self._process.child.terminate()

    def wait(self) -> None:
        """Wait until the instance has ended."""
        self._process.wait()
