"""Start, watch and stop a child process that must not outlive its parent."""

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final
lazy import subprocess

from synod.runtime.memory import OomWatch
from synod.runtime.platform import signals

from ._native import start_child, wait_readable

ERROR_PREFIX: Final = "synod: "
"""Starts every error message of the `synod` command."""

_STDERR: Final = 2


class ChildProcess:
    """A child process that logs to a file, and gets a signal when its parent exits.

    The child runs in its own session. Ctrl-C therefore reaches only the parent, which stops its children in order.

    Args:
        command: the program and its arguments.
        log: the file to which the child's output is appended; None sends it to this process's stderr.
        environment: replaces the parent's environment.
        pipe_stdout: send stdout to `read_line` instead of the log.
        orphan_signal: sent to the child when the parent exits. A paused process reacts only to SIGKILL.
        prepare: runs in the child between fork and exec, on systems that fork.
    """

    def __init__(
        self,
        command: Sequence[str | Path],
        log: Path | None,
        *,
        environment: Mapping[str, str] | None = None,
        pipe_stdout: bool = False,
        orphan_signal: int = signal.SIGTERM,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        self._log = log
        self._oom_watch = OomWatch()
        self._oom_kill: str | None = None
        with contextlib.nullcontext(_STDERR) if log is None else log.open("ab") as file:
            self._popen = start_child(
                command,
                os.environ if environment is None else environment,
                stdout=subprocess.PIPE if pipe_stdout else file,
                stderr=file,
                orphan_signal=orphan_signal,
                prepare=prepare,
            )

    @property
    def pid(self) -> int:
        """The process id."""
        return self._popen.pid

    @property
    def is_running(self) -> bool:
        """Whether the child has not exited yet."""
        return self.poll() is None

    def poll(self) -> int | None:
        """Return the exit code, or None while the child runs."""
        code = self._popen.poll()
        if code is None:
            self._oom_watch.note_alive(self.pid)
        elif self._oom_kill is None:
            self._oom_kill = self._oom_watch.explain(code)
        return code

    @property
    def oom_kill(self) -> str:
        """The cause and the cure, if `poll` has found that the kernel killed the child for lack of memory; else empty."""
        return self._oom_kill or ""

    def read_line(self, timeout: float) -> str:
        """Return the next line of a piped stdout; an empty string at its end, or after the timeout."""
        assert self._popen.stdout is not None
        if not wait_readable(self._popen.stdout.fileno(), timeout):
            return ""
        return self._popen.stdout.readline().decode(errors="replace")

    def log_tail(self, lines: int) -> list[str]:
        """Return the last lines of the log."""
        if self._log is None:
            return []
        return self._log.read_text(sys.getfilesystemencoding(), errors="replace").strip().splitlines()[-lines:]

    def last_error(self, *, lines: int) -> str | None:
        """Return the last error message of the `synod` command within the last lines of the log, if there is one."""
        errors = [line for line in self.log_tail(lines) if line.startswith(ERROR_PREFIX)]
        return errors[-1].removeprefix(ERROR_PREFIX) if errors else None

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the child has exited."""
        self._popen.send_signal(number)

    def terminate(self) -> None:
        """Send SIGTERM without waiting."""
        self._popen.terminate()

    def kill(self) -> None:
        """Send SIGKILL, and wait for the exit."""
        self._popen.kill()
        self._popen.wait()

    def wait_or_kill(self, timeout: float) -> None:
        """Wait for the exit, kill the child after the timeout, and close its pipe."""
        try:
            self._popen.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
        if self._popen.stdout is not None:
            self._popen.stdout.close()


def stop_all(children: Iterable[ChildProcess], timeout: float) -> None:
    """Terminate the children concurrently, and kill those that are still running after the timeout."""
    stopping = list(children)
    for child in stopping:
        for number in signals("SIGCONT"):
            child.send_signal(number)  # a paused process would not handle SIGTERM
        child.terminate()
    deadline = time.monotonic() + timeout
    for child in stopping:
        child.wait_or_kill(max(0.0, deadline - time.monotonic()))
