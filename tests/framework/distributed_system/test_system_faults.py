"""Programs with `join=True` survive network partitions, pauses and crashes. `system_faults.py` has the scenarios."""

import os
import signal
import subprocess
import sys
import time

import pytest

from _waiting import PATIENCE_S
from deploy.deploy_scenarios import output_of
from framework.distributed_system import system_faults
from synod import DistributedSystem
from synod.certs import Secret
from synod.server import free_ports

EACH_KIND = ["partition:a", "pause:b", "kill:c"]
EACH_KIND_ON_EACH_MACHINE = [f"{kind}:{name}" for kind in ("partition", "pause", "kill") for name in "abc"]

PAUSED_READER = """
import signal, sys
import synod

with synod.DistributedSystem([sys.argv[1]], join=True, data_dir=sys.argv[2]) as system:
    lock = system.get_lock("visits", timeout=60)
    signal.raise_signal(signal.SIGSTOP)
    print({system.read("visits", timeout=60) for _ in range(20)})
"""


@pytest.mark.slow
@pytest.mark.requires("namespaces")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "faults", [EACH_KIND, pytest.param(EACH_KIND_ON_EACH_MACHINE, marks=pytest.mark.thorough)], ids=["once", "all"]
)
def test_the_program_of_the_tour_counts_through_faults(faults, tmp_path):
    """Two machines count during each fault of the third, and all three count afterward, without a traceback."""
    assert "no increment was lost or doubled" in output_of(system_faults.__file__, tmp_path, *faults)


@pytest.mark.slow
def test_a_read_right_after_a_pause_waits_for_the_cell(tmp_path, monkeypatch):
    """The sessions of the reader have expired, so it is connected to no node when it resumes."""
    monkeypatch.setenv("SYNOD_SECRET", Secret.new(time.time()).reveal())
    name = f"127.0.0.1:{free_ports(3)[0]}"
    command = [sys.executable, "-c", PAUSED_READER, name, tmp_path]
    environment = os.environ | {"SYNOD_SESSION_TIMEOUT_MS": "10000"}
    with (
        DistributedSystem([name], join=True, data_dir=tmp_path, lock_timeout=PATIENCE_S) as system,
        subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as reader,
    ):
        try:
            assert os.WIFSTOPPED(os.waitpid(reader.pid, os.WUNTRACED)[1])
            system.write("visits", 7)  # waits for the reader's lock, which ends with its session
            reader.send_signal(signal.SIGCONT)
            assert reader.stdout.readline() == "{7}\n"
        finally:
            reader.kill()


@pytest.mark.thorough
@pytest.mark.requires("namespaces")
def test_a_read_waits_for_the_end_of_a_partition(tmp_path):
    """The read begins while no node is reachable, and returns what the majority has written since."""
    assert "the read returned the latest value" in output_of(system_faults.__file__, tmp_path, "read")


@pytest.mark.parametrize(
    ("lines", "complaint"),
    [
        (["1", "2", "3", "4", "6"], "2 was printed twice"),
        (["1", "4", "3", "6"], "3 was printed after 4"),
        (["1", "not counted: timeout", "4", "6"], "3 was never printed"),
        (["1", "4", "perhaps counted: timeout", "6"], "3 was never printed"),
        (["1", "perhaps counted: timeout", "6"], "4 was never printed"),
        (["1", system_faults.KILLED, "6"], "4 was never printed"),
    ],
)
def test_the_audit_finds_lost_and_doubled_increments(lines, complaint):
    """An unknown outcome explains only one gap, and only at its own time."""
    with pytest.raises(AssertionError, match=complaint):
        system_faults.audit([lines, ["2", "5"]])
