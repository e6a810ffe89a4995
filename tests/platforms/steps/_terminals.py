"""Runs commands as a user does: each in a terminal of its own, in a folder whose name is not ASCII."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import sysconfig
import textwrap
import time
from pathlib import Path

import psutil
import pytest

from synod.server import free_ports

ROOT = Path(__file__).parents[3]
IS_WINDOWS = sys.platform == "win32"
SYNOD = Path(sysconfig.get_path("scripts"), "synod")
WAIT_S = 180

# Only a process that is attached to a console can press its keys.
PRESS_CTRL_C = """
import ctypes, signal, sys
signal.signal(signal.SIGINT, signal.SIG_IGN)
kernel = ctypes.WinDLL("kernel32")
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1]))
kernel.SetConsoleCtrlHandler(None, True)
assert kernel.GenerateConsoleCtrlEvent(signal.CTRL_C_EVENT, 0)
"""


def wait_until(condition, what):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.1)


def wait_for_exit(*pids):
    def has_exited(pid):
        try:
            return not psutil.pid_exists(pid) or (not IS_WINDOWS and psutil.Process(pid).status() == "zombie")
        except psutil.NoSuchProcess:
            return True

    assert pids
    wait_until(lambda: all(map(has_exited, pids)), f"the end of the processes {pids}")


def programs_of(page):
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)


class Command:
    """A running command, whose output goes to a file."""

    def __init__(self, words, variables, log):
        self._log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [str(word) for word in words],
                env=variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
                creationflags=subprocess.CREATE_NO_WINDOW if IS_WINDOWS else 0,
            )

    @property
    def output(self):
        return self._log.read_text("utf-8", "replace")

    def prints(self, pattern, times=1):
        """Wait for the matches of a pattern, and return them."""

        def matches():
            return re.findall(pattern, self.output)

        wait_until(lambda: self.process.poll() is not None or len(matches()) >= times, pattern)
        assert len(matches()) >= times, pattern
        return matches()

    def finish(self, code=0, typed=b""):
        """Wait for a clean exit, and return the output."""
        self.process.communicate(typed, WAIT_S)
        assert self.process.returncode == code
        assert "Traceback" not in self.output
        return self.output

    def press_ctrl_c(self):
        if IS_WINDOWS:
            press = [sys.executable, "-c", PRESS_CTRL_C, str(self.process.pid)]
            subprocess.run(press, creationflags=subprocess.DETACHED_PROCESS, check=True)
        else:
            os.killpg(self.process.pid, signal.SIGINT)
        return self


class User:
    """Starts commands with its `variables`."""

    def __init__(self, logs):
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
        self.variables |= {"SYNOD_CONFIG": "/dev/null", "PYTHONUNBUFFERED": "1"}
        self.commands = []
        self._logs = logs

    def start(self, *words):
        self.commands.append(Command(words, self.variables, self._logs / f"{len(self.commands)}.log"))
        return self.commands[-1]

    def synod(self, *words):
        return self.start(SYNOD, *words)

    def python(self, source):
        program = Path(f"program{len(self.commands)}.py")
        program.write_text(textwrap.dedent(source), "utf-8")
        return self.start(sys.executable, program)

    def up(self, *options, port=None):
        """Start a cell for the following commands. Return its command, and the process ids of its replicas."""
        up = self.synod("up", "--json", "--client-port", port or free_ports(3).start, *options)
        cell = json.loads(up.prints(r'\{"cell".*\n')[0])
        self.variables["SYNOD_CELL"] = cell["cell"]
        return up, [replica["pid"] for replica in cell["replicas"]]


@pytest.fixture
def user(tmp_path):
    # A CI job may have been started with Ctrl-C ignored, which children would inherit.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if IS_WINDOWS:
        import ctypes

        ctypes.WinDLL("kernel32").SetConsoleCtrlHandler(None, False)
    (folder := tmp_path / "银行 café").mkdir()
    user = User(tmp_path)
    with contextlib.chdir(folder):
        yield user
    for command in reversed(user.commands):
        with command.process:
            command.process.kill()
        print(ascii(command.process.args), command.output[-3000:].encode("ascii", "replace").decode(), sep="\n")
