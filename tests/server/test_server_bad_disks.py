"""Disks that hang or refuse a write, with real processes: the cell keeps working, and the replica stays safe.

io_uring is off here, because strace can delay or refuse only the system calls of a thread.
"""

import time

import pytest

from _cells import STEADY, RealCell, comes_to_be, tampered
from _waiting import wait_for
from synod.client import BlockingCell

pytestmark = [pytest.mark.slow, pytest.mark.requires("strace")]

HANG_S = 60
"""The delay of a sync. It is longer than the test, and ends together with strace."""


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    """One cell for all tests: each leaves it with three replicas that work."""
    with RealCell(tmp_path_factory.mktemp("cell"), settings={**STEADY, "io_uring": "false"}) as running:
        running.wait_settled()
        yield running
        for number in range(3):
            assert "Traceback" not in running.whole_output(number)


def test_a_leader_whose_disk_hangs_hands_over_and_comes_back(cell):
    """A leader with a hanging disk stays connected but falls silent, so that the others elect. No write is lost."""
    leader = cell.wait_settled()
    ballot = cell.status(leader)["ballot"]
    others = ",".join(f"127.0.0.1:{cell.ports[n]}" for n in range(3) if n != leader)
    with BlockingCell(others, timeout=10.0) as client:
        wait_for(lambda: comes_to_be(client, "/before"), "a write")
        with tampered(cell.processes.pid(leader), f"fdatasync:delay_enter={HANG_S * 1_000_000}"):
            began = time.monotonic()
            done = 0
            new = leader
            while new == leader or done < 20:
                assert time.monotonic() - began < HANG_S
                done += comes_to_be(client, f"/during-{done:04}")
                new = next((n for n in range(3) if n != leader and cell.role(n) == "leader"), new)
            assert cell.status(new)["ballot"] > ballot
            assert cell.processes.running[leader].poll() is None, "it is alive"
            for said in (
                "disk: a log write is taking longer than the election timeout",
                f"replica {leader + 1} steps down: its disk is hanging",
            ):
                wait_for(lambda said=said: said in cell.whole_output(leader), said)
        cell.wait_settled()
        names = sorted(name for name in client.children("/") if name.startswith("during-"))
        assert names == [f"during-{number:04}" for number in range(done)]
    with BlockingCell(f"127.0.0.1:{cell.ports[leader]}") as there:
        assert there.exists(f"/{names[-1]}") is not None


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(("call", "said"), [("pwrite64", "writing "), ("fdatasync", "syncing ")])
def test_an_error_of_the_active_segment_stops_the_process_at_once(cell, call, said, role):
    """After a write error the segment's content is unknown: the replica stops with exit code 3, and no data is lost."""
    leader = cell.wait_settled()
    broken = leader if role == "leader" else (leader + 1) % 3
    process = cell.processes.running[broken]
    others = ",".join(f"127.0.0.1:{cell.ports[n]}" for n in range(3) if n != broken)
    root = f"/{call}-{role}"
    done: list[str] = []

    def write(client: BlockingCell) -> None:
        name = f"{len(done):05}"
        if comes_to_be(client, f"{root}/{name}"):
            done.append(name)

    def ended(client: BlockingCell) -> bool:
        write(client)
        return process.poll() is not None

    def found(client: BlockingCell) -> list[str]:
        return sorted(client.children(root))

    with BlockingCell(others, timeout=10.0) as client:
        wait_for(lambda: comes_to_be(client, root), "a znode for this test")
        for _ in range(20):
            write(client)
        with tampered(process.pid, f"{call}:error=EIO"):
            wait_for(lambda: ended(client), "the end of the replica")
        for _ in range(20):
            write(client)
        assert found(client) == done
    assert process.returncode == 3
    last = cell.whole_output(broken).splitlines()[-1]
    assert last.startswith(f"synod: this replica stops: {said}")
    assert "Input/output error" in last
    assert ("writes since the last sync may be lost" in last) == (call == "fdatasync")
    # With a working disk the replica returns with all data.
    cell.processes.running[broken] = None
    cell.wait_settled()
    with BlockingCell(f"127.0.0.1:{cell.ports[broken]}") as there:
        assert found(there) == done
