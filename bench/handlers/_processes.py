"""Starts, finds and measures processes. /proc lists only those of the subject, because it has a namespace of its own."""

import contextlib
import os
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ._isolation import LOG

_RESTARTS_MAX: Final = 3
_START_S_MAX: Final = 120


class Program:
    """A command in the background. With `restart`, it starts again 1 s after it ends, as under systemd."""

    def __init__(self, *command: str | int, restart: bool = False, **variables: str) -> None:
        self._command, self._variables = [str(word) for word in command], variables
        self.process = self._launch()
        if restart:
            threading.Thread(target=self._supervise, daemon=True).start()

    def _launch(self) -> subprocess.Popen[bytes]:
        with Path(LOG).open("a") as log:
            return subprocess.Popen(
                self._command, env=os.environ | self._variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def _supervise(self) -> None:
        for _ in range(_RESTARTS_MAX):
            self.process.wait()
            time.sleep(1)
            self.process = self._launch()

    def wait_for_port(self, port: int) -> None:
        deadline = time.monotonic() + _START_S_MAX
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                return
            time.sleep(0.05)
        raise RuntimeError(f"{self._command} did not start")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def _read_of_each_process(name: str) -> Iterator[tuple[int, str]]:
    for path in Path("/proc").glob(f"[0-9]*/{name}"):
        with contextlib.suppress(OSError):  # the process has just ended
            yield int(path.parent.name), path.read_text()


def find_process(text: str) -> int:
    """Return the ID of the only process whose command line contains a text."""
    [pid] = [pid for pid, command in _read_of_each_process("cmdline") if text in command]
    return pid


def total_cpu_s() -> float:
    """Return the CPU time of the caller, the workers and all servers, including their children that have ended."""
    ticks = sum(sum(map(int, stat.rpartition(")")[2].split()[11:15])) for _, stat in _read_of_each_process("stat"))
    return ticks / os.sysconf("SC_CLK_TCK")
