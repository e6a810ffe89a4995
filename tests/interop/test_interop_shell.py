"""ZooKeeper's own shell, with its Java client, works unmodified with ZooKeeper and with a cell."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from interop_wire import BARRIER, GET, SUPER, Reader, Wire, read

from _peers import Peer, SynodCell
from _waiting import wait_for
from synod.core.tree import FEATURE_LEVEL

pytestmark = [pytest.mark.slow, pytest.mark.requires("zookeeper")]

SHELL = Path("/usr/share/zookeeper/bin/zkCli.sh")
NOISE = re.compile(r"SLF4J|Connecting to |Welcome to |JLine |WATCHER::|$")


class Said:
    """The output of the shell for some commands, at any server or only at `replica`."""

    def __init__(self, system: Peer, *commands: str, replica: int | None = None) -> None:
        done = subprocess.run(
            [SHELL, "-server", system.hosts if replica is None else f"127.0.0.1:{system.ports[replica]}"],
            input="\n".join([*commands, "quit", ""]),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        lines = [line for line in done.stdout.splitlines() if not NOISE.match(line)]
        self.complaints = [line for line in done.stderr.splitlines() if not NOISE.match(line)]
        # Events are printed by another thread, between any two lines.
        self.events = [line.removeprefix("WatchedEvent ") for line in lines if line.startswith("WatchedEvent ")]
        self.lines = [line for line in lines if not line.startswith("WatchedEvent ")]


def test_the_shell_makes_reads_changes_and_deletes(system: Peer, root: str) -> None:
    """The output of create, get, set, stat, ls and delete is complete."""
    said = Said(
        system,
        f"create {root} one",
        f"get {root}",
        f"set {root} two!",
        f"create {root}/a x",
        f"create -s {root}/s- x",
        f"create -e {root}/e x",
        f"ls {root}",
        f"get -s {root}",
        f"delete {root}",
        f"delete {root}/a",
        f"get {root}/a",
        f"set -v 7 {root} no",
        f"deleteall {root}",
        f"stat {root}",
    )
    assert said.lines[:3] == ["one", "[a, e, s-0000000001]", "two!"]
    stat = dict(line.split(" = ") for line in said.lines[3:])
    assert {key: stat[key] for key in ("cversion", "dataVersion", "aclVersion", "dataLength", "numChildren")} == {
        "cversion": "3",
        "dataVersion": "1",
        "aclVersion": "0",
        "dataLength": "4",
        "numChildren": "3",
    }
    assert stat["ephemeralOwner"] == "0x0"
    created, modified, children = (int(stat[name], 16) for name in ("cZxid", "mZxid", "pZxid"))
    assert created < modified < children
    assert re.fullmatch(r"\w{3} \w{3} \d\d [\d:]{8} \w+ \d{4}", stat["ctime"])
    assert said.complaints == [
        f"Created {root}",
        f"Created {root}/a",
        f"Created {root}/s-0000000001",
        f"Created {root}/e",
        f"Node not empty: {root}",
        f"Node does not exist: {root}/a",
        f"version No is not valid : {root}",
        f"Node does not exist: {root}",
    ]


def test_the_shell_is_told_of_what_it_watches(system: Peer, root: str) -> None:
    """`ls -w`, `get -w` and `stat -w` print one event each."""
    said = Said(
        system,
        f"create {root} one",
        f"ls -w {root}",
        f"create {root}/a x",
        f"create {root}/b x",
        f"get -w {root}/a",
        f"set {root}/a y",
        f"stat -w {root}/b",
        f"delete {root}/b",
        "sync /",
    )
    # Another thread prints that the connection was closed, and may be too late for the end of the shell.
    assert [event for event in said.events if not event.startswith("state:Closed")] == [
        "state:SyncConnected type:None path:null",
        f"state:SyncConnected type:NodeChildrenChanged path:{root}",
        f"state:SyncConnected type:NodeDataChanged path:{root}/a",
        f"state:SyncConnected type:NodeDeleted path:{root}/b",
    ]


def test_what_the_shell_wrote_is_there_for_others(system: Peer, wire: Callable[..., Wire], root: str) -> None:
    """Other clients see its znodes, but not its ephemerals: it closes its session at the end."""
    assert Said(system, f"create {root} kept", f"create -e {root}/gone x").complaints[-1] == f"Created {root}/gone"
    other = wire(1)
    other.ask(*BARRIER)
    got = Reader(other.ask(GET, read(root)).body)
    assert got.text() == b"kept"
    assert got.stat()["children"] == 0


def test_the_shell_sets_and_lists_quotas(system: Peer, root: str) -> None:
    """`-N` is a hard limit. The shell reads limits and statistics, each in its own form."""
    said = Said(
        system,
        f"create {root} 12",
        f"setquota -N 2 {root}",
        f"setquota -b 3 {root}",
        f"create {root}/a 34",
        f"create {root}/b 56",
        f"listquota {root}",
        f"delquota {root}",
        f"create {root}/b 56",
    )
    assert [line for line in said.lines if line.startswith("Output")] == [
        f"Output quota for {root} count=-1,bytes=3=;byteHardLimit=-1;countHardLimit=2",
        f"Output stat for {root} count=2,bytes=4",
    ]
    assert f"Quota has exceeded : {root}/b" in said.complaints
    assert said.complaints[-1] == f"Created {root}/b"


def test_the_shell_makes_a_znode_with_a_time_to_live(system: Peer, root: str) -> None:
    """In milliseconds."""
    assert Said(system, f"create -t 60000 {root} x").complaints == [f"Created {root}"]


def test_the_java_client_finds_the_servers(synod_cell: Peer) -> None:
    """`config -c` parses the members with the code by which Java clients follow changes of them."""
    (found,) = Said(synod_cell, "config -c").lines
    assert sorted(found.split()[-1].split(",")) == sorted(synod_cell.hosts.split(","))


def test_the_shell_changes_the_members(tmp_path: Path) -> None:
    """An operator's `reconfig` removes a replica, and prints the members as they are then."""
    settings = {"timing.election_timeout_ms": 3_000, "reconfig": "true", "auth.operators": f'["digest:{SUPER}"]'}
    with SynodCell(tmp_path, settings=settings) as cell:
        wait_for(lambda: all(cell.status(number)["feature_level"] == FEATURE_LEVEL for number in range(3)))
        leader = cell.leader()
        gone = next(number + 1 for number in range(3) if number != leader)
        removal = f"reconfig -remove {gone}"  # the replica that goes closes its connections
        said = Said(cell, removal, "addauth digest super:secret", removal, replica=leader)
        assert said.complaints == ["Insufficient permission : "]
        members = [line.partition("=")[0] for line in said.lines if line.startswith("server.")]
        assert members == [f"server.{id_}" for id_ in (1, 2, 3) if id_ != gone]
