"""The processes of the soak test, and what each of them uses.

A cell of three machines with TLS serves a service, its proxy, a worker and a reader. A second service exists only to be
reloaded, so that the instance of the first one can age. Two more workers run a handler for a caller, and a third one joins
them for each round.
"""

import base64
import contextlib
import http.client
import json
import os
import signal
import ssl
import subprocess
import sys
import time
import tomllib
from pathlib import Path

from bench._proc import descendants
from bench.peers import free_ports

PROGRAMS = Path(__file__).with_name("programs")
SYNOD = Path(sys.executable).with_name("synod")

LOG_BYTES = 2 << 20
"""Growth of the log after which a replica takes a snapshot. With the default, the disk would need hours to level off."""

LARGE_VALUES = {"MALLOC_MMAP_THRESHOLD_": str(128 << 10)}
"""Makes glibc return each large buffer when it is freed. By default, it keeps some, and memory moves in steps of their size."""

COUNT_TASKS = ("handler1", "handler2", "caller")
"""The processes that report their asyncio tasks."""


def retry(action, patience_s=90):
    """Return the result of a function that may fail while the leader changes or a process starts."""
    deadline = time.monotonic() + patience_s
    while time.monotonic() < deadline:
        with contextlib.suppress(Exception):  # the last attempt raises it
            return action()
        time.sleep(0.5)
    return action()


def request(port, path, *, method="GET", status=200, tls=None, headers=None):
    """Send one request, and return its connection, still open, and the body. `status=None` accepts any response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(connection.close)
        connection.connect()
        if tls is not None:
            connection.sock = tls.wrap_socket(connection.sock, server_hostname="localhost")
        connection.request(method, path, headers=headers or {})
        response = connection.getresponse()
        body = response.read()
        assert status in (None, response.status), (path, response.status, body[:200])
        on_failure.pop_all()
    return connection, body


def fetch(port, path, **options):
    """Send one request on a connection of its own, and return the body."""
    connection, body = request(port, path, **options)
    connection.close()
    return body


class Deployment:
    """The running processes, with their files in a directory.

    Attributes:
        started: the commands by name.
        pids: the processes that are measured, by name. They include children of the commands.
        machines: the client, peer and HTTP port of each replica.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: dict[str, subprocess.Popen[bytes]] = {}
        self.pids: dict[str, int] = {}
        self.machines = [free_ports(3) for _ in range(3)]
        self.hosts = ",".join(f"127.0.0.1:{ports[0]}" for ports in self.machines)
        self._shop_port, self._reloaded_port, self.proxy_port = free_ports(3)

    def start(self) -> None:
        """Start everything, and wait until it serves. This process gets the environment of a client."""
        for name in [name for name in os.environ if name.startswith("SYNOD_")]:
            del os.environ[name]
        os.environ["SYNOD_SECRET"] = subprocess.run(
            [SYNOD, "secret"], capture_output=True, text=True, check=True
        ).stdout.strip()
        for number, host in enumerate(self.hosts.split(","), 1):
            options = ["--data-dir", f"data{number}", "--set", f"limits.snapshot_log_bytes={LOG_BYTES}"]
            self._spawn(f"machine{number}", [SYNOD, "up", "--join", self.hosts, *options], SYNOD_HOST=host)
        os.environ["SYNOD_CELL"] = self.hosts
        self._add_monitor()
        (self.directory / "shop.py").write_text((PROGRAMS / "shop.py").read_text())
        self._spawn("supervisor", [SYNOD, "run", "shop:app", "--port", self._shop_port], SHOP_NAME="shop")
        self._spawn("reloaded", [SYNOD, "run", "shop:app", "--port", self._reloaded_port], SHOP_NAME="other")
        for name in ("worker", "reader"):
            self._spawn(name, [sys.executable, PROGRAMS / f"{name}.py", self.hosts], has_pipes=True)
        self.start_handler("handler1", "threads")
        self.start_handler("handler2", "asyncio")
        self._spawn("caller", [sys.executable, PROGRAMS / "caller.py", self.hosts], has_pipes=True, **LARGE_VALUES)
        retry(lambda: [fetch(port, "/.synod/ready") for port in (self._shop_port, self._reloaded_port)])
        self._spawn("proxy", [SYNOD, "proxy", "shop", "--port", self.proxy_port])
        retry(lambda: fetch(self.proxy_port, "/buy/first", method="POST"))
        self.pids = {f"replica{number}": self._last_child(f"machine{number}") for number in (1, 2, 3)}
        self.pids["instance"] = self._last_child("supervisor")
        self.pids |= {name: process.pid for name, process in self.started.items()}

    def start_handler(self, name: str, kind: str) -> subprocess.Popen[bytes]:
        """Start a worker of programs/handler.py, and wait until it serves."""
        self._spawn(name, [sys.executable, PROGRAMS / "handler.py", self.hosts, kind], has_pipes=True, **LARGE_VALUES)
        self._count_tasks(name)
        return self.started[name]

    def _count_tasks(self, name):
        self.started[name].stdin.write(b"tasks\n")
        return int(self.started[name].stdout.readline())

    def _spawn(self, name, command, *, has_pipes=False, **variables):
        with (self.directory / f"{name}.log").open("w") as log:
            self.started[name] = subprocess.Popen(
                [str(word) for word in command],
                cwd=self.directory,
                env=os.environ | variables,
                bufsize=0,
                stdin=subprocess.PIPE if has_pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if has_pipes else log,
                stderr=log,
            )

    def _last_child(self, name):
        return descendants(self.started[name].pid)[-1]

    def _add_monitor(self):
        retry(lambda: self.command("user", "add", "monitor", "--read-only"))
        user = tomllib.loads((self.directory / "monitor.toml").read_text())
        credentials = base64.b64encode(f"monitor:{user['token']}".encode()).decode()
        self.tls = ssl.create_default_context(cadata=user["ca"])
        self.login = {"Authorization": f"Basic {credentials}"}

    def command(self, *arguments) -> None:
        """Run a command of synod."""
        words = [SYNOD, *map(str, arguments)]
        subprocess.check_output(words, cwd=self.directory, text=True, stderr=subprocess.STDOUT, timeout=120)

    def _running(self):
        parents = [process.pid for process in self.started.values() if process.poll() is None]
        return [pid for parent in parents for pid in (parent, *descendants(parent))]

    def dead(self) -> list[str]:
        """Return the measured processes that have ended. A restart would hide their growth."""
        running = self._running()
        return [name for name, pid in self.pids.items() if pid not in running]

    def measure(self) -> dict[str, dict[str, int]]:
        """Return the figures of each process, and of the cell."""
        figures = {}
        for name, pid in self.pids.items():
            status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
            figures[name] = {
                "memory KiB": int(status["RssAnon"].split()[0]),
                "descriptors": len(list(Path(f"/proc/{pid}/fd").iterdir())),
                "threads": int(status["Threads"]),
            }
        for name in COUNT_TASKS:
            figures[name]["tasks"] = self._count_tasks(name)
        figures["cell"] = {"watches": 0}
        for number, (_, _, http_port) in enumerate(self.machines, 1):
            status = json.loads(fetch(http_port, "/status", tls=self.tls, headers=self.login))
            files = (self.directory / f"data{number}").rglob("*")
            figures[f"replica{number}"]["znodes"] = status["znodes"]
            figures["cell"]["watches"] += status["watches"]  # a client that reconnects takes its watches along
            figures[f"replica{number}"]["disk KiB"] = sum(file.stat().st_size for file in files) >> 10
        return figures

    def print_logs(self) -> None:
        """Print the end of each log, after a failure."""
        for log in sorted(self.directory.glob("*.log")):
            print(f"== {log.name}\n{log.read_text(errors='replace')[-1000:]}", file=sys.stderr)

    def close(self) -> None:
        """Kill all processes."""
        for pid in self._running():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self.started.values():
            process.wait()
