"""A computer whose processes and disk lose their power together."""

import contextlib
import signal
import subprocess
import sys
from pathlib import Path

import psutil
from power_disk import Disk

from _waiting import wait_for
from synod.processes import dying_with_parent

SYNOD = (sys.executable, "-m", "synod")


class Program:
    """A running program. Its output goes to files that survive a cut."""

    def __init__(self, words: tuple[object, ...], *, folder: Path, log: Path) -> None:
        self._log = log
        self._output = log.with_suffix(".out")
        with self._output.open("a") as output, log.open("a") as errors:
            self.process = subprocess.Popen(
                [str(word) for word in words],
                cwd=folder,
                stdout=output,
                stderr=errors,
                preexec_fn=dying_with_parent(signal.SIGKILL),
            )

    def lines(self) -> list[str]:
        """Return the complete lines of its output so far."""
        return self._output.read_text().split("\n")[:-1]

    def check_running(self) -> None:
        assert self.process.poll() is None, f"{self.process.args} has ended:\n{self._log.read_text()[-2000:]}"


class Computer:
    """Runs programs in the root folder of its disk."""

    def __init__(self, disk: Disk, logs: Path) -> None:
        self.disk = disk
        self.programs: list[Program] = []
        self._logs = logs
        self._started = 0

    def start(self, *words: object) -> Program:
        self._started += 1
        self.programs.append(Program(words, folder=self.disk.path, log=self._logs / f"{self._started}.log"))
        return self.programs[-1]

    def check_running(self) -> None:
        for program in self.programs:
            program.check_running()


def cut_power(*computers: Computer) -> None:
    """Cut the power of these computers at the same moment, and leave them ready to start programs again."""
    kill_programs(*computers)
    for computer in computers:
        computer.disk.cut_power()


def kill_programs(*computers: Computer) -> None:
    """Kill all programs with their descendants. All are frozen first, so that none reacts to the end of another."""
    children = [program.process for computer in computers for program in computer.programs]
    frozen = []
    for child in children:
        if child.poll() is None:
            frozen += _freeze(psutil.Process(child.pid))
    for process in frozen:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    for child in children:
        child.wait()
    wait_for(lambda: all(map(_has_ended, frozen)), "the end of the killed processes")
    for computer in computers:
        computer.programs.clear()


def _freeze(process: psutil.Process) -> list[psutil.Process]:
    """Stop a process and its descendants, and return them."""
    frozen = [process]
    with contextlib.suppress(psutil.NoSuchProcess):
        process.suspend()
        for child in process.children():
            frozen += _freeze(child)
    return frozen


def _has_ended(process: psutil.Process) -> bool:
    """A process is a zombie once its first thread has ended, but another thread may still be writing."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True
