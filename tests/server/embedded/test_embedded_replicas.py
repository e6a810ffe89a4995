"""Replicas that share a process use few ports and threads, keep a short log, and catch up from snapshots."""

import contextlib
import random
import socket
import threading

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from synod.server.embedded import LocalReplicas

NAMES = ["a", "b", "c"]


@pytest.fixture(params=["memory", "disk"])
def directory(request, tmp_path):
    return str(tmp_path) if request.param == "disk" else None


@contextlib.asynccontextmanager
async def running(directory):
    with contextlib.closing(LocalReplicas(NAMES, directory)) as replicas:
        await replicas.open()
        async with synod.connect(replicas.address("a"), tls=False, timeout=PATIENCE_S) as cell:
            await cell.create("/key", b"")
            yield replicas, cell


async def test_only_clients_need_a_port_and_only_a_directory_needs_threads(directory, monkeypatch):
    listening, listen = set(), socket.socket.listen

    def record(sock, backlog):
        listening.add("{}:{}".format(*sock.getsockname()))
        listen(sock, backlog)

    monkeypatch.setattr(socket.socket, "listen", record)
    before = set(threading.enumerate())
    async with running(directory) as (replicas, _):
        assert listening == set(map(replicas.address, NAMES))
        started = [thread.name for thread in set(threading.enumerate()) - before]
        assert started.count("synod-disk") == (0 if directory is None else len(NAMES))


def keeps_log_for_a_peer(core):
    """Return whether a peer has fetched slots in the last seconds, as it may while the cell starts."""
    return any(pin.is_live(core._now) for pin in list(core.snapshots.sender._by_peer.values()))


async def test_a_replica_behind_the_short_log_installs_a_snapshot_and_restarts_from_it():
    async with running(None) as (replicas, cell):
        await replicas.stop("c")
        cores = [replicas._replicas[name].core for name in "ab"]
        await wait_until(lambda: not any(map(keeps_log_for_a_peer, cores)))
        for seed in range(30):
            value = random.Random(seed).randbytes(300_000)  # several chunks of a transfer
            await cell.set("/key", value)
            # Snapshots are paced by the clock, so quick writes could all end before the log is cut.
            await wait_until(lambda: not any(core.snapshots.is_under_way for core in cores))

        async def has_caught_up():
            return (await replicas.data_at("/key"))["c"] == value

        trace = replicas.start_trace(lambda _: [])
        await replicas.start("c")
        await wait_until(has_caught_up)
        replicas.stop_trace()
        assert any("needs a snapshot" in line for line in trace)
        await replicas.stop("c")
        await replicas.start("c")
        await wait_until(has_caught_up)
