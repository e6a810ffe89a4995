"""What 0.10.0 was the first to store means the same in this version and back.

That is the postponed TTL of a key on Apache ZooKeeper, with the version of `keys` that tells other processes to sweep.
"""

import time

import pytest

from _peers import JVM, ZooKeeper
from _waiting import wait_for
from releases.processes import NEW, PATIENCE_S, SYNOD, Site
from synod.client import BlockingCell
from synod.core.tree import Tree, ttl_of
from synod.formats.state import Layout
from synod.tools.backup._file import open_backup

OLD = "0.10.0"
POSTPONED_MS = 630_720_000_000
"""The 20 years of `docs/internals/formats.md`."""

KEYS = {Layout("system:shop").key_path(key): key for key in ("permanent", "long", "brief")}
BRIEF = Layout("system:shop").key_path("brief")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.requires("pure", "zookeeper"),
    pytest.mark.timeout(600),
    pytest.mark.parametrize(("writer", "reader"), [(OLD, NEW), (NEW, OLD)], ids=["upgrade", "rollback"]),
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
    """0.9.0 imports each time to live unchanged, so it shows what the writer has stored."""
    with zookeeper:
        site = Site(tmp_path, SYNOD_CELL=zookeeper.hosts)
        leave_an_expired_key(site, writer)
    assert imported_ttls(site, reader) == {"permanent": 0, "long": 3_600_000}
    stored = imported_ttls(site, "0.9.0")
    assert stored == {"permanent": 0, "long": POSTPONED_MS + 3_600_000, "brief": POSTPONED_MS + 2000}
