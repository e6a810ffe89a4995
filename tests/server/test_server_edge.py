"""A site with an observer, whose link to the voters is cut, or long: docs/operations/edge-sites.md."""

import json
import os
import secrets
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

import pytest
from bench.peers import format_replica, four_letter_word

import synod
from _cells import SETTINGS, SYNOD, RealCell, comes_to_be, paused
from _forks import started
from _waiting import PATIENCE_S, wait_for
from synod.tools.torment._fault_proxy import FaultProxy

SCRIPT = Path(__file__).with_name("edge_site.py")


@pytest.mark.thorough  # it measures real time; tests/tools/sim/test_sim_edge.py has the same in virtual time
@pytest.mark.requires("namespaces")
def test_a_site_reads_on_while_its_link_is_cut() -> None:
    """Packets are lost, and nobody is told. Clients that only read notice nothing, and kazoo reads again soon."""
    path = os.pathsep.join(str(directory) for directory in (SCRIPT.parent.parent, SCRIPT.parent.parent.parent))
    done = subprocess.run(
        [sys.executable, SCRIPT],
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert seen["site"]["gap"] < 2, "a busy machine may take a second for a read"
    assert seen["errors"] == ["TooOld"]
    assert 3 < seen["bounded"]["last"] < 7, "a read that allows 5 s is answered until the state is older"
    assert 1 < seen["kazoo"]["again"] < 8
    assert seen["ordinary"]["last"] < 2, "a linearizable read needs the cell"
    assert 14 < seen["age"] < 18
    assert seen["after"] < 4


SHELL = Path("/usr/share/zookeeper/bin/zkCli.sh")


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
def test_zookeepers_shell_reads_at_a_replica_that_is_cut_off(tmp_path: Path) -> None:
    """Started with `-r`, it takes a server that only reads. It sees the last state, and its writes are refused."""
    with RealCell(tmp_path, settings=SETTINGS) as cell:
        with synod.BlockingCell(cell.hosts, timeout=PATIENCE_S) as client:
            client.create("/flag", b"on")
            client.sync()
        alone = (cell.wait_leader() + 1) % 3
        with paused(cell, *({0, 1, 2} - {alone})):
            wait_for(lambda: four_letter_word(cell.ports[alone], b"isro") == "ro", "a replica that only reads")
            done = subprocess.run(
                [SHELL, "-server", f"127.0.0.1:{cell.ports[alone]}", "-r"],
                input="get /flag\nset /flag off\nquit\n",
                capture_output=True,
                text=True,
                timeout=PATIENCE_S,
                check=False,
            )
        assert "on" in done.stdout.splitlines()
        assert "state:ConnectedReadOnly" in done.stdout
        assert "Not a read-only call: /flag" in done.stderr.splitlines()


ROUND_TRIP_S = 0.08


@pytest.mark.slow
def test_reads_at_a_distant_site_are_local(tmp_path: Path) -> None:
    """With a round trip of 80 ms to the others, a client that only reads does not wait for one."""
    proxy, ids, site = FaultProxy(), (1, 2, 3), 3
    places = proxy.lay(ids)
    peers = "".join(f'[[peers]]\nid = {i}\naddress = "{places[i].peer_front}"\n' for i in ids)
    cell_id, running = secrets.token_hex(16), []
    proxy.start()
    try:
        for i in ids:
            config = tmp_path / f"replica-{i}.toml"
            config.write_text(
                f'id = {i}\ncell_id = "{cell_id}"\ndata_dir = "replica-{i}"\n'
                f'listen = {{ client = "{places[i].client}", peer = "{places[i].peer}", http = "{places[i].http}" }}\n{peers}'
            )
            format_replica(config)
            with (tmp_path / f"log-{i}").open("w") as log:
                running.append(started([*SYNOD, "serve", str(config)], stdout=log, stderr=log))
        with synod.BlockingCell(places[1].client, timeout=PATIENCE_S) as cell:
            wait_for(lambda: comes_to_be(cell, "/flag", b"on"), "a write")
        proxy.delay([(a, b) for a in ids for b in ids if a != b and site in (a, b)], ROUND_TRIP_S / 2, 0)
        with synod.BlockingCell(places[site].client, timeout=PATIENCE_S) as cell:
            assert median(latencies(cell)) >= ROUND_TRIP_S, "an ordinary client reads through the leader"
        with synod.BlockingCell(places[site].client, read_only=True, timeout=PATIENCE_S) as reader:
            wait_for(lambda: median(latencies(reader)) < ROUND_TRIP_S, "reads that do not leave the site")
            assert reader.get("/flag", max_age=PATIENCE_S)[0] == b"on"
    finally:
        for process in running:
            process.kill()
            process.wait()
        proxy.stop()


def latencies(cell: synod.BlockingCell) -> list[float]:
    """How long each of some reads took, in seconds."""
    took = []
    for _ in range(9):
        began = time.perf_counter()
        cell.get("/flag")
        took.append(time.perf_counter() - began)
    return took
