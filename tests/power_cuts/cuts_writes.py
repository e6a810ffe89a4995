"""After a power cut under load, the same commands start the cell again. It has every acknowledged write, and its tokens grow."""

import json
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest
from power_computer import SYNOD, cut_power, kill_programs

from _waiting import wait_for
from synod.server import free_ports

pytestmark = [pytest.mark.requires("loop-devices"), pytest.mark.timeout(3600)]

CUTS = int(os.environ.get("POWER_CUTS") or 3)
WRITER = (sys.executable, Path(__file__).with_name("power_writer.py"))
UP = (*SYNOD, "up", "--data-dir", "data", "--set", "limits.snapshot_log_bytes=8000000")


class Application:
    """Runs `power_writer.py` on the first computer, and compares what each run finds with what earlier runs were told."""

    def __init__(self, computers, *options):
        self._computers = computers
        self._options = options
        self._runs = []

    def start_and_audit(self):
        acknowledged = [json.loads(line) for run in self._runs for line in run.lines()]
        number = len(self._runs)
        # The sync of a snapshot flushes the whole drive, which can hide a missing sync of the log. So some runs cause none.
        ballast = [] if number % 3 == 2 else ["--ballast"]
        self._runs.append(self._computers[0].start(*WRITER, f"run{number}", *self._options, *ballast))
        self._wait_for_lines(1)
        found = json.loads(self._runs[-1].lines()[0])

        keys = {line["key"] for line in acknowledged if "key" in line}
        lost = keys - set(found["stored"])
        assert not lost, f"{len(lost)} of {len(keys)} acknowledged writes are lost"
        assert found["token"] > max((line["token"] for line in acknowledged if "token" in line), default=0)

    def work(self):
        """Let the writers continue for a random number of operations."""
        self._wait_for_lines(len(self._runs[-1].lines()) + random.randrange(150, 500))

    def _wait_for_lines(self, count):
        def has_printed():
            for computer in self._computers:
                computer.check_running()
            return len(self._runs[-1].lines()) >= count

        wait_for(has_printed, "the application's progress", patience_s=180)


def cut_repeatedly(computers, *, start, work):
    """Before every second cut, another program commits the journal of each file system."""
    start()
    for number in range(CUTS):
        work()
        kill_programs(*computers)
        if number % 2 == 1:
            for computer in computers:
                computer.disk.commit_journal()
        cut_power(*computers)
        start()


@pytest.mark.parametrize(
    "io_uring",
    [pytest.param("true", id="io_uring", marks=pytest.mark.requires("io_uring")), pytest.param("false", id="thread")],
)
def test_a_local_cell(computer, io_uring):
    ports = free_ports(3)
    application = Application([computer], "--cell", ",".join(f"127.0.0.1:{port}" for port in ports))

    def start():
        computer.start(*UP, "--client-port", ports.start, "--set", f"io_uring={io_uring}")
        application.start_and_audit()

    cut_repeatedly([computer], start=start, work=application.work)


def test_replicas_inside_the_application(computer):
    application = Application([computer], "--data-dir", "data")
    cut_repeatedly([computer], start=application.start_and_audit, work=application.work)


def test_three_machines(new_computer, monkeypatch):
    """One machine loses its power first. It is back, or on its way, when all three lose theirs."""
    monkeypatch.setenv("SYNOD_SECRET", subprocess.check_output([*SYNOD, "secret"], text=True).strip())
    computers = [new_computer() for _ in range(3)]
    hosts = [f"127.0.0.1:{port}" for port in free_ports(9)[::3]]
    application = Application(computers, "--cell", ",".join(hosts))

    def start_machine(number):
        computers[number].start("env", f"SYNOD_HOST={hosts[number]}", *UP, "--join", ",".join(hosts))

    def start():
        for number in range(3):
            start_machine(number)
        application.start_and_audit()

    def work_and_cut_one():
        application.work()
        number = random.choice([1, 2])  # the application runs on the first computer
        cut_power(computers[number])
        start_machine(number)
        application.work()

    cut_repeatedly(computers, start=start, work=work_and_cut_one)
