"""Real full disks: a cell without room on a majority of replicas serves reads, refuses writes, and recovers."""

import contextlib
import subprocess
import time

import pytest
from bench.peers import four_letter_word
from kazoo.client import KazooClient
from kazoo.exceptions import NotReadOnlyCallError

from _cells import STEADY, RealCell, Replica, http, sentence, small_disk, synod
from _waiting import PATIENCE_S, wait_for
from synod.base import NotApplied, NotReadOnly, OutcomeUnknown
from synod.client import BlockingCell

pytestmark = pytest.mark.slow

REFUSED_S = 5.0
"""Maximum time for a refusal on a busy machine. Kazoo closes a connection after seven seconds without an answer."""


SESSION_S = 10.0
"""The timeout of the idle clients' sessions."""


def kazoo(port: int) -> KazooClient:
    client = KazooClient(hosts=f"127.0.0.1:{port}", timeout=SESSION_S)
    client.start(timeout=PATIENCE_S)
    return client


@pytest.mark.requires("root")
def test_with_a_majority_full_the_cell_reads_and_says_why_it_does_not_write(tmp_path):
    """With full disks on a majority the cell only reads. With room it writes again, without a restart."""
    with contextlib.ExitStack() as stack:
        disks = [stack.enter_context(small_disk(tmp_path / f"replica-{n}", "24m")) for n in (2, 3)]
        cell = stack.enter_context(RealCell(tmp_path, settings=STEADY))
        cell.wait_settled()
        # An idle kazoo client at each replica, a client of synod, and a third one that fills the disks.
        idle = [kazoo(port) for port in cell.ports]
        for client in idle:
            stack.callback(client.close)
            stack.callback(client.stop)
        sessions = [client.client_id[0] for client in idle]
        own = stack.enter_context(BlockingCell(f"127.0.0.1:{cell.ports[0]}", timeout=5.0))
        own.create("/ballast")
        own.create("/kept", b"before")
        # A new leader first logs idle clients as silent. If the disks filled up now, these would lose their connections.
        wait_for(lambda: has_led_long(cell), "a leader that no longer logs idle clients as silent")
        written = fill(cell)
        for number in (1, 2):
            assert cell.status(number)["abstaining"]
            assert "this replica stops voting until space is freed: " in cell.whole_output(number)
        assert not cell.status(0)["abstaining"]
        # A replica whose disk was full first may have missed the last writes, and cannot store them now.
        reading = wait_for(lambda: reading_replicas(cell), "reads at the leader and at the replica with room")
        for number in reading:
            client = idle[number]
            assert client.retry(client.get, "/kept")[0] == b"before"
            began = time.monotonic()
            with pytest.raises(NotReadOnlyCallError):
                client.set("/kept", b"refused")
            assert time.monotonic() - began < REFUSED_S
            assert http(cell.http_ports[number], "/readyz")[0] == 200
            assert four_letter_word(cell.ports[number], b"isro") == "ro"
        assert own.get("/kept")[0] == b"before"
        with pytest.raises(NotReadOnly, match=r"read-only at the moment. Nothing was changed"):
            own.set("/kept", b"refused")
        # A new client gets no session, and an error in bounded time.
        done = synod("set", "--cell", cell.hosts, "--timeout", "5", "/kept", "new")
        assert done.returncode == 3
        assert "a majority of the replicas have full disks" in done.stderr
        for disk in disks:
            subprocess.run(["mount", "-o", "remount,size=96m", str(disk)], check=True)
        wait_for(lambda: not any(cell.status(n)["read_only"] for n in range(3)), "a cell that writes")
        for number in reading:
            idle[number].retry(idle[number].set, "/kept", b"after %d" % number)
            assert idle[number].client_id[0] == sessions[number]
        with BlockingCell(cell.hosts) as other:
            assert other.get("/kept")[0] == b"after %d" % reading[-1]
            assert other.exists("/ballast").version in written


def has_led_long(cell: RealCell) -> bool:
    """Whether the leader has led for longer than half the timeout of each session."""
    elected = [cell.status(number)["last_election"] for number in range(3)]
    return all(e and time.time() * 1000 - e["at_ms"] > SESSION_S * 1000 / 2 + 500 for e in elected)


def reading_replicas(cell: RealCell) -> list[int]:
    """The replicas that serve reads, if the leader and the one with room are among them."""
    reading = [number for number in range(3) if cell.status(number)["readable"]]
    return reading if {0, cell.leader()} <= set(reading) else []


def fill(cell: RealCell) -> range:
    """Write until the cell only reads; returns the versions that the last writes may have left.

    A write may also fail before the disks are full, for example during an election.
    """
    done = failed = 0
    with BlockingCell(cell.hosts, timeout=5.0) as client:
        while done < 200 and failed < 10:
            try:
                client.set("/ballast", bytes([done % 256]) * 500_000)
                done += 1
            except OutcomeUnknown, NotApplied:
                failed += 1
                with contextlib.suppress(AssertionError):
                    wait_for(lambda: all(cell.status(n)["read_only"] for n in range(3)), "full disks", 5.0)
                    return range(done, done + failed + 1)
    raise AssertionError(f"the disks were never full: {done} writes, and {failed} that failed")


@pytest.mark.requires("root")
def test_a_start_without_room_fails_with_a_reason_and_loses_nothing(tmp_path):
    """A replica without room for its start record exits with 3, so that a supervisor retries, and loses nothing."""
    with small_disk(tmp_path / "disk", "64m") as disk, Replica(disk) as running:
        with BlockingCell(running.hosts) as cell:
            cell.create("/kept", b"yes")
        assert running.stop() == 0
        (disk / "data" / "log-prepared.tmp").unlink()  # else the start deletes it, and has room
        ballast = disk / "ballast"
        with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
            while file.write(bytes(4096)):
                pass
        done = synod("serve", str(running.config))
        assert done.returncode == 3
        assert "no space left on the device. Acknowledged writes are safe" in sentence(done.stderr)
        ballast.unlink()
        running.start()
        with BlockingCell(running.hosts) as cell:
            assert cell.get("/kept")[0] == b"yes"
