"""`synod lock` at a terminal: passwords, Ctrl-C and Ctrl-Z work as without a lock."""

import os
import pty
import select
import signal
import sys
import time
from pathlib import Path
from typing import Self

import pytest

from _cells import Replica, clean_environment
from _waiting import PATIENCE_S
from synod.client import BlockingCell

SESSION_TIMEOUT_S = 6
"""Session timeout. With a shorter one, a busy machine would stop the commands before a key is pressed."""

ASKS = """
import getpass
print("have", getpass.getpass("pass" + "word? "), flush=True)
"""

WAITS = """
import signal, sys
signal.signal(signal.SIGINT, signal.SIG_DFL)
open("/dev/tty").readline() if sys.argv[1:] else None
print("be" + "gun", flush=True)
signal.pause()
"""

ENDS = """
import os, sys, time
print("be" + "gun", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
sys.exit(7)
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """A cell for the whole module."""
    with Replica(tmp_path_factory.mktemp("cell"), None, "session.timeout_ms_min=1000") as running:
        yield running.hosts


class Shell:
    """An interactive shell in its own terminal.

    Args:
        hosts: of the cell.
        directory: holds the scripts that are run.
    """

    def __init__(self, hosts: str, directory: Path) -> None:
        for name, text in (("asks", ASKS), ("waits", WAITS), ("ends", ENDS)):
            (directory / f"{name}.py").write_text(text)
        python = f"{sys.executable} {directory}"
        lock = f"{sys.executable} -m synod lock --session-timeout {SESSION_TIMEOUT_S}"
        environment = clean_environment(SYNOD_CELL=hosts, PS1="READY ", LOCK=lock, PYTHON=python)
        environment.pop("ENV", None)
        self.pid, self._fd = pty.fork()
        if not self.pid:
            os.execvpe("sh", ["sh", "-i"], environment)
        self._unread = b""
        self.see("READY ")

    def type(self, text: str) -> None:
        """Type these keys."""
        os.write(self._fd, text.encode())

    def see(self, text: str) -> str:
        """Wait for this output; return the output before it."""
        until = time.monotonic() + PATIENCE_S
        while text.encode() not in self._unread:
            ready = select.select([self._fd], [], [], max(0.0, until - time.monotonic()))[0]
            assert ready, f"never came: {text!r}, after {self._unread!r}"
            self._unread += os.read(self._fd, 65_536)
        before, _, self._unread = self._unread.partition(text.encode())
        return before.decode()

    def code(self) -> int:
        """Return the exit code of the last command."""
        self.see("READY ")
        self.type('echo co""de $? .\n')
        self.see("code ")
        return int(self.see(" ."))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.close(self._fd)  # which sends SIGHUP to all its processes
        os.waitpid(self.pid, 0)


@pytest.fixture
def shell(hosts, tmp_path):
    """A shell, which is killed after the test."""
    with Shell(hosts, tmp_path) as running:
        yield running


@pytest.mark.parametrize("around", ["", " | cat"], ids=["alone", "pipeline"])
def test_the_command_can_read_a_password_from_the_terminal(shell, around):
    """For example ssh, sudo and psql read from /dev/tty, and turn the echo off."""
    shell.type(f"$LOCK /password -- $PYTHON/asks.py{around}\n")
    shell.see("password? ")
    shell.type("hunter2\n")
    assert "hunter2" not in shell.see("have ")
    shell.see("hunter2")
    assert shell.code() == 0


@pytest.mark.parametrize("reads", ["", " first"], ids=["background", "foreground"])
def test_ctrl_c_ends_the_command_and_the_script_around_it(shell, reads):
    """The script does not continue with its next line, whichever process had the terminal."""
    shell.type(f"(trap 'echo trap\"\"ped; exit 9' INT; $LOCK /key -- $PYTHON/waits.py{reads}; echo went on)\n")
    if reads:
        shell.type("line\n")
    shell.see("begun")
    shell.type("\x03")
    assert "went on" not in shell.see("trapped")
    assert shell.code() == 9


def test_ctrl_z_stops_the_command_and_fg_continues_it(shell, tmp_path):
    """If that happens within the lease, the lock is kept."""
    shell.type(f"$LOCK /stopped -- $PYTHON/ends.py {tmp_path}/go\n")
    shell.see("begun")
    shell.type("\x1a")
    shell.see("Stopped")
    shell.see("READY ")
    (tmp_path / "go").touch()
    shell.type("fg\n")
    assert shell.code() == 7


def test_a_command_stopped_too_long_is_killed_before_its_lock_passes(shell, hosts, tmp_path):
    """Otherwise it could continue when the next client has the lock."""
    shell.type(f"$LOCK /stopped -- $PYTHON/ends.py {tmp_path}/go\n")
    shell.see("begun")
    shell.type("\x1a")
    shell.see("Stopped")
    shell.see("READY ")
    with BlockingCell(hosts) as cell, cell.lock("/stopped", timeout=PATIENCE_S):
        assert not running(f"{tmp_path}/go", but="synod")
    shell.type("fg\n")
    assert "the command is being stopped" in shell.see("READY ")
    shell.type('echo co""de $? .\n')
    shell.see("code ")
    assert shell.see(" .") == "3"


def running(argument: str, *, but: str) -> list[str]:
    """Return the command lines of processes that have one argument and not the other."""
    lines = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = entry.read_text().split("\0")
        except OSError:
            continue
        if argument in words and but not in words:
            lines.append(" ".join(words))
    return lines
