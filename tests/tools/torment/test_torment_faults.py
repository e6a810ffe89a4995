"""The faults take effect: tests of the plan, the proxy, the namespaces and the clocks."""

import asyncio
import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from _waiting import wait_for
from synod.tools.torment import CLIENTS, FAULTS, FaultProxy, draw_plan
from synod.tools.torment import _clocks as clocked
from synod.tools.torment import _hostnames as named
from synod.tools.torment._replicas import wait_paused

QUIET_S = 0.3
"""Wait after which data counts as blocked. Data that is not blocked arrives within a thousandth of this time."""


# -- the plan ------------------------------------------------------------------------------------------------


def test_the_seed_determines_the_plan() -> None:
    """The same seed gives the same faults at the same times; another seed gives others."""
    assert draw_plan(5, 60, list(FAULTS)) == draw_plan(5, 60, list(FAULTS))
    assert draw_plan(5, 60, list(FAULTS)) != draw_plan(6, 60, list(FAULTS))


def test_each_class_comes_once_before_any_comes_twice() -> None:
    """So short runs include as many classes as possible."""
    plan = draw_plan(3, 60, list(FAULTS))
    assert {planned.fault for planned in plan[: len(FAULTS)]} == FAULTS.keys()
    assert len(plan) > len(FAULTS)
    assert [planned.at for planned in plan] == sorted(planned.at for planned in plan)
    assert all(planned.at + planned.lasts <= 60.2 for planned in plan)


def test_without_fault_classes_the_plan_is_empty() -> None:
    """This is used for `--cell`."""
    assert draw_plan(3, 60, []) == []


# -- the proxy -----------------------------------------------------------------------------------------------


class Cable:
    """An echo server in the place of a replica, behind the proxy, and a client of it."""

    def __init__(self, wires: FaultProxy) -> None:
        self.wires = wires
        place = wires.lay([1])[1]
        host, _, port = place.client.rpartition(":")
        self._server = socket.create_server((host, int(port)))
        threading.Thread(target=echo_all, args=(self._server,), daemon=True).start()
        wires.start()
        host, _, port = place.client_front.rpartition(":")
        self.client = socket.create_connection((host, int(port)))

    def says(self, text: bytes, seconds: float = 10.0) -> bytes:
        """Send data, and return the echo; empty if none arrives in time."""
        self.client.sendall(text)
        return self.hears(len(text), seconds)

    def hears(self, size: int, seconds: float = 10.0) -> bytes:
        self.client.settimeout(seconds)
        heard = b""
        with contextlib.suppress(TimeoutError):
            while len(heard) < size and (part := self.client.recv(size - len(heard))):
                heard += part
        return heard

    def close(self) -> None:
        self.client.close()
        self._server.close()
        self.wires.stop()


def echo_all(server: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while True:
            peer, _ = server.accept()
            threading.Thread(target=echo, args=(peer,), daemon=True).start()


def echo(peer: socket.socket) -> None:
    with contextlib.suppress(OSError), peer:
        while data := peer.recv(1 << 16):
            peer.sendall(data)


@pytest.fixture
def cable() -> Iterator[Cable]:
    made = Cable(FaultProxy(1))
    yield made
    made.close()


def test_the_port_of_a_stopped_replica_stays_reserved() -> None:
    """Other processes cannot bind the port, but the replica can, because it sets SO_REUSEADDR."""
    wires = FaultProxy(1)
    host, _, port = wires.lay([1])[1].client.rpartition(":")
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((host, int(port)))
    for _ in range(2):
        with socket.create_server((host, int(port))):
            pass
    wires.stop()


@pytest.mark.parametrize("link", [(CLIENTS, 1), (1, CLIENTS)])
def test_a_cut_wire_holds_data_until_the_cut_ends(cable: Cable, link) -> None:
    """Then the data arrives in order and without repetition."""
    assert cable.says(b"before") == b"before"
    cable.wires.cut({link}, drop=False)
    assert cable.says(b"one", QUIET_S) == b""
    assert cable.says(b"two", QUIET_S) == b""
    cable.wires.mend({link}, drop=False)
    assert cable.hears(6) == b"onetwo"
    assert cable.wires.evidence() > 0


def test_two_cuts_of_a_wire_end_separately(cable: Cable) -> None:
    """Overlapping faults may cut the same wire."""
    cable.wires.cut({(1, CLIENTS)}, drop=False)
    cable.wires.cut({(1, CLIENTS)}, drop=False)
    cable.wires.mend({(1, CLIENTS)}, drop=False)
    assert cable.says(b"one", QUIET_S) == b""
    cable.wires.heal()
    assert cable.hears(3) == b"one"


def test_a_reset_ends_the_connections_that_cross_the_wire(cable: Cable) -> None:
    """This is what a timeout of TCP does."""
    assert cable.says(b"before") == b"before"
    cable.wires.cut({(1, CLIENTS)}, drop=True)
    cable.client.settimeout(10)
    with contextlib.suppress(ConnectionResetError):
        assert cable.client.recv(1) == b""


def test_a_delayed_wire_keeps_the_order(cable: Cable) -> None:
    """Each piece of data has a random delay, but none overtakes another."""
    assert cable.says(b"before") == b"before"
    cable.wires.delay({(CLIENTS, 1)}, 0.1, 0.05)
    began = time.monotonic()
    for number in range(20):
        cable.client.sendall(b"%02d" % number)
    assert cable.hears(40) == b"".join(b"%02d" % number for number in range(20))
    assert time.monotonic() - began >= 0.1
    cable.wires.delay({(CLIENTS, 1)}, 0, 0)


def test_a_lossy_wire_delays_data_and_loses_none(cable: Cable) -> None:
    """This is the effect of lost packets on TCP: pauses, and all data in order."""
    assert cable.says(b"before") == b"before"
    cable.wires.lose({(CLIENTS, 1)}, 0.5)
    began = time.monotonic()
    for number in range(8):
        assert cable.says(b"%02d" % number, 30) == b"%02d" % number
    assert time.monotonic() - began >= 0.2
    assert cable.wires.evidence() > 0


def test_over_tls_the_proxy_knows_the_caller_by_the_address() -> None:
    """The Hello is encrypted, so each replica has its own names for the others."""
    wires = FaultProxy(1, encrypted=True)
    places = wires.lay([1, 2, 3])
    host, _, port = places[1].peer.rpartition(":")
    name, _, front = places[1].peer_front.rpartition(":")
    with socket.create_server((host, int(port))) as server:
        threading.Thread(target=echo_all, args=(server,), daemon=True).start()
        wires.start()
        callers = {i: socket.create_connection((wires.names(i)[name], int(front)), timeout=10) for i in (2, 3)}
        wires.cut({(2, 1)}, drop=False)
        for caller in callers.values():
            caller.sendall(b"encrypted")
        assert callers[3].recv(9) == b"encrypted"
        assert not select.select([callers[2]], [], [], QUIET_S)[0]
        wires.heal()
        assert callers[2].recv(9) == b"encrypted"
        for caller in callers.values():
            caller.close()
        wires.stop()


def test_a_process_can_have_its_own_host_names(tmp_path, monkeypatch) -> None:
    """Other names are resolved as usual."""
    monkeypatch.setattr(socket, "getaddrinfo", socket.getaddrinfo)  # restores it after the test
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.7 replica-1.test\n")
    named.take_over(hosts)
    assert [to[0] for *_, to in socket.getaddrinfo("replica-1.test", 80, type=socket.SOCK_STREAM)] == ["127.0.0.7"]
    assert [to[0] for *_, to in socket.getaddrinfo("127.0.0.8", 80, type=socket.SOCK_STREAM)] == ["127.0.0.8"]


# -- namespaces ----------------------------------------------------------------------------------------------

ECHO = """
import socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
print("listening", flush=True)
while True:
    peer, _ = server.accept()
    data = peer.recv(100)
    peer.sendall(data)
    peer.close()
"""

ASK = """
import socket, sys
try:
    peer = socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3]))
    peer.sendall(b"hello")
    print(peer.recv(100) == b"hello")
except TimeoutError:
    print(False)
"""

SPACES = """
import json, os, subprocess, sys
from synod.tools.torment import CLIENTS, NetworkNamespaces

spaces = NetworkNamespaces()
places = spaces.lay([1, 2, 3])
echo, ask = sys.argv[1:]
found = {}

def command(code, i, *more):
    host, _, port = places[i].client.rpartition(":")
    return [sys.executable, "-c", code, host, port, *more]

def reaches(a, b, seconds=0.4):
    enter = None if a == CLIENTS else spaces.enter(a)
    done = subprocess.run(command(ask, b, str(seconds)), preexec_fn=enter, capture_output=True, check=True)
    return done.stdout == b"True\\n"

servers = [
    subprocess.Popen(
        command(echo, i), preexec_fn=spaces.enter(i), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    for i in (1, 2)
]
try:
    for server in servers:
        server.stdout.readline()
    found["whole"] = [reaches(2, 1, 10), reaches(CLIENTS, 1, 10), reaches(3, 2, 10)]
    spaces.cut({(2, 1)}, drop=False)
    found["cut"] = [reaches(2, 1), reaches(CLIENTS, 1, 10), reaches(3, 1, 10)]
    spaces.cut({(CLIENTS, 1), (2, 1)}, drop=False)
    spaces.mend({(2, 1)}, drop=False)
    found["twice"] = [reaches(2, 1), reaches(CLIENTS, 1), reaches(CLIENTS, 2, 10)]
    spaces.heal()
    found["healed"] = [reaches(2, 1, 10), reaches(CLIENTS, 1, 10)]
    lost = spaces.evidence()
    spaces.lose({(3, 2)}, 0.999)
    found["lossy"] = [reaches(3, 2), reaches(3, 1, 10)]
    spaces.lose({(3, 2)}, 0)
    found["lossless"] = [reaches(3, 2, 10)]
    found["evidence"] = [lost > 0, spaces.evidence() > lost]
finally:
    for server in servers:
        server.kill()
        server.wait()
before = os.readlink("/proc/thread-self/ns/net")
spaces.stop()
found["left"] = [os.readlink("/proc/thread-self/ns/net") != before]
print(json.dumps(found))
"""


@pytest.mark.requires("namespaces")
def test_namespaces_drop_only_the_packets_of_cut_links() -> None:
    """Links are cut in one direction, between replicas and to clients.

    At the end the process is in its old namespace.
    """
    done = subprocess.run(
        [sys.executable, "-c", SPACES, ECHO, ASK], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "whole": [True, True, True],
        "cut": [False, True, True],
        "twice": [False, False, True],
        "healed": [True, True],
        "lossy": [False, True],
        "lossless": [True],
        "evidence": [True, True],
        "left": [True],
    }


# -- clocks --------------------------------------------------------------------------------------------------

CLOCKS = """
import sys, time
sys.argv[1:1] = [None]
from pathlib import Path
from synod.tools.torment._clocks import take_over
take_over(Path(sys.argv[2]))
for _ in sys.stdin:
    print(time.time_ns(), time.time(), time.monotonic_ns(), time.monotonic(), flush=True)
"""


def test_the_replaced_clock_can_jump_while_the_process_runs(tmp_path) -> None:
    """The wall clock jumps at once. The monotonic clock has the given start value and rate."""
    path = tmp_path / "clock"
    clocked.write_clock(path, wall_ns=0, epoch_ns=10**15, rate=2 * clocked.MILLION)
    process = subprocess.Popen(
        [sys.executable, "-c", CLOCKS, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )

    def look() -> tuple[int, float, int, float]:
        process.stdin.write("\n")
        process.stdin.flush()
        wall_ns, wall, monotonic_ns, monotonic = process.stdout.readline().split()
        return int(wall_ns), float(wall), int(monotonic_ns), float(monotonic)

    with process:
        began = time.monotonic_ns()
        before, now, after = time.time_ns(), look(), time.time_ns()
        assert before <= now[0] <= after
        assert 10**15 <= now[2] <= 10**15 + 2 * 60 * 10**9
        clocked.write_clock(path, wall_ns=-3600 * 10**9, epoch_ns=0, rate=0)
        before, jumped, after = time.time_ns(), look(), time.time_ns()
        assert before <= jumped[0] + 3600 * 10**9 <= after
        assert jumped[1] == pytest.approx(jumped[0] / 1e9, abs=60)
        wait_for(lambda: time.monotonic_ns() - began > 2 * 10**7, "twenty milliseconds")
        last = look()
        passed = last[2] - now[2]
        assert passed > 0
        assert passed <= 2 * (time.monotonic_ns() - began)
        assert last[3] == pytest.approx(last[2] / 1e9, abs=60)
        process.stdin.close()


# -- pauses --------------------------------------------------------------------------------------------------

# The caller of posix_spawn cannot be stopped until its child has opened the pipe: it stands for a slow disk.
IN_A_SYSTEM_CALL = """
import os, sys
os.posix_spawn("/bin/true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, sys.argv[1], os.O_RDONLY, 0)])
sys.stdin.read()
"""


def has_child(pid: int) -> bool:
    for status in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            if f"PPid:\t{pid}\n" in status.read_text():
                return True
    return False


def test_a_process_counts_as_paused_only_after_its_system_call(tmp_path) -> None:
    """A disk is not copied while its replica still deletes a snapshot."""
    os.mkfifo(pipe := tmp_path / "pipe")
    with subprocess.Popen([sys.executable, "-c", IN_A_SYSTEM_CALL, pipe], stdin=subprocess.PIPE) as process:
        try:
            wait_for(lambda: has_child(process.pid), "the system call")
            process.send_signal(signal.SIGSTOP)
            early = asyncio.run(wait_paused(process.pid, 0.05))
            os.close(os.open(pipe, os.O_WRONLY))
            assert not early
            assert asyncio.run(wait_paused(process.pid, 30))
        finally:
            process.kill()
    assert not asyncio.run(wait_paused(process.pid, 30))
