"""Processes of an engine, run as a supervisor would: one that ends is started again."""

import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

PATIENCE_S: Final = 180.0
"""Longest wait for anything. A Java program on a busy machine is slow."""

LOOK_EVERY_S: Final = 0.2


class Failed(Exception):
    """The engine did not do what the guide promises."""


class Service:
    """One process, which `tend` starts again when it has ended.

    Args:
        name: of its log.
        command: with arguments.
        environment: in addition to this process's own.
        directory: for the log.
    """

    def __init__(self, name: str, command: Sequence[str], environment: Mapping[str, str], directory: Path) -> None:
        self.name = name
        self.log = directory / f"{name}.log"
        self._command = list(command)
        self._environment = {**os.environ, **environment}
        self._process: subprocess.Popen[bytes] | None = None
        self.starts = 0

    def tend(self) -> None:
        """Start the process unless it runs."""
        if self._process is None or self._process.poll() is not None:
            with self.log.open("ab") as log:
                self._process = subprocess.Popen(self._command, env=self._environment, stdout=log, stderr=log)
            self.starts += 1

    def kill(self) -> None:
        """Kill the process (SIGKILL)."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()


class Supervisor:
    """All services of one run; a context manager that ends them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.services: list[Service] = []

    def add(self, name: str, command: Sequence[str], environment: Mapping[str, str]) -> Service:
        """Start a service, and keep it running."""
        service = Service(name, command, environment, self.directory)
        self.services.append(service)
        service.tend()
        return service

    def wait[T](self, look: Callable[[], T | None], what: str, patience_s: float = PATIENCE_S) -> T:
        """Look until there is a result, and restart what has ended.

        Raises:
            Failed: there was none in time.
        """
        until = time.monotonic() + patience_s
        while time.monotonic() < until:
            found = look()
            if found is not None:
                return found
            for service in self.services:
                service.tend()
            time.sleep(LOOK_EVERY_S)  # polling: the engines announce nothing
        raise Failed(f"{what}: not within {patience_s:.0f} s; the logs are in {self.directory}")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for service in self.services:
            service.kill()


def document(url: str) -> Any:
    """Return a JSON document over HTTP; None if the server does not answer."""
    try:
        with urllib.request.urlopen(url, timeout=5) as answer:
            return json.load(answer)
    except OSError, ValueError:
        return None


def told(text: str) -> None:
    """Print progress."""
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)
