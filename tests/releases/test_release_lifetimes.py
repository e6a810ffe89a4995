"""On Apache ZooKeeper, the lifetimes of keys mean the same in the previous release and in this version.

A key has a postponed TTL there, and the version of `keys` tells other processes to sweep.
"""

import time

import pytest

from _peers import JVM, ZooKeeper
from _waiting import wait_for
from releases.processes import (
    PATIENCE_S,
    ROLLBACK,
    SIDE_BY_SIDE,
    SYNOD,
    UPGRADE,
    Site,
)
from synod.client import BlockingCell
from synod.core.tree import Tree, ttl_of
from synod.formats.state import Layout
from synod.tools.backup._file import open_backup

KEYS = {Layout("system:shop").key_path(key): key for key in ("permanent", "long", "brief")}
BRIEF = Layout("system:shop").key_path("brief")

pytestmark = [
    *SIDE_BY_SIDE,
    pytest.mark.requires("zookeeper"),
    pytest.mark.parametrize(("writer", "reader"), [UPGRADE, ROLLBACK]),
]

WRITE = """
import os, synod

with synod.DistributedSystem(["a"], cell=os.environ["SYNOD_CELL"], namespace="shop") as system:
    system.write("permanent", 1)
    system.write("long", 2, ttl_s=3600)
    system.write("brief", 3, ttl_s=2)
    os._exit(0)  # before its own sweep can find an expired key
"""

READ = """
import os, pathlib, threading, synod

with synod.DistributedSystem(["a"], cell=os.environ["SYNOD_CELL"], namespace="shop") as system:
    assert system.read(["permanent", "long", "brief"]) == [1, 2, None]
    assert sorted(system.keys()) == ["long", "permanent"]
    pathlib.Path("has-read").touch()
    threading.Event().wait()
"""


@pytest.fixture
def zookeeper(tmp_path):
    return ZooKeeper(tmp_path, 1, jvm=(*JVM, "-Dzookeeper.extendedTypesEnabled=true"))


def leave_an_expired_key(site, version):
    site.run(version, "-c", WRITE)
    with BlockingCell(site.variables["SYNOD_CELL"]) as cell:
        end_ms = cell.exists(BRIEF).mtime + 2000
    wait_for(lambda: 1000 * time.time() > end_ms + 1, "the expiry")


def imported_ttls(site, version):
    """Return the time to live of each key's znode after `synod import`, which is 0 for a permanent key."""
    file = site.folder / f"{version}.synod"
    site.run(version, *SYNOD, "import", "server-1/data", file.name)
    with open_backup(str(file)) as (backup, _):
        nodes = Tree.restore(backup.chunks()).nodes
    return {key: ttl_of(nodes[path.encode()].owner) for path, key in KEYS.items() if path.encode() in nodes}


def test_the_other_version_hides_and_deletes_only_the_expired_key(writer, reader, zookeeper, tmp_path):
    """The reader writes no lifetime, so only the writer's mark can start its sweep."""

    def has_swept():
        assert process.poll() is None, f"the reader of {reader} has exited"
        return (tmp_path / "has-read").exists() and not cell.exists(BRIEF)

    with zookeeper, BlockingCell(zookeeper.hosts) as cell:
        site = Site(tmp_path, SYNOD_CELL=zookeeper.hosts)
        leave_an_expired_key(site, writer)
        with site.process(reader, "-c", READ) as process:
            wait_for(has_swept, "the deletion of the expired key", PATIENCE_S)
        assert [key for path, key in KEYS.items() if cell.exists(path)] == ["permanent", "long"]


def test_an_import_by_the_other_version_recognizes_the_postponed_ttl(writer, reader, zookeeper, tmp_path):
    with zookeeper:
        site = Site(tmp_path, SYNOD_CELL=zookeeper.hosts)
        leave_an_expired_key(site, writer)
    assert imported_ttls(site, reader) == {"permanent": 0, "long": 3_600_000}
