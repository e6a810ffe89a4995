"""Keys with lifetimes in the data directory of Apache ZooKeeper. Their TTLs are true in 0.9.0, and postponed since 0.10.0."""

import contextlib
import os
import subprocess
import tarfile
import time
from pathlib import Path
from unittest import mock

import synod
from _waiting import wait_for
from stored.clients import connected
from stored.sample import FOREVER_S, Kind

DATA = Path("zookeeper")
LONG_MS, BRIEF_MS = 3_600_000, 2_000
POSTPONED_MS = 630_720_000_000
"""The 20 years of `docs/internals/formats.md`."""

NEVER_MS = 2**31 - 1

WRITER = """
import os, sys, synod

with synod.DistributedSystem(["a"], cell=sys.argv[1], namespace="shop") as system:
    system.write(sys.argv[2], sys.argv[2].upper(), ttl_s=int(sys.argv[3]) / 1000 or None)
    os._exit(0)  # before its own sweep can find an expired key
"""


def path_of(key):
    from synod.formats.state import Layout

    return Layout("system:shop").key_path(key)


@contextlib.contextmanager
def zookeeper(sample, name, *, cleanup_ms=NEVER_MS, **variables):
    """Run a server on the sample's data, and yield its address."""
    from bench.peers import ZooKeeper

    options = ("extendedTypesEnabled=true", "preAllocSize=64")
    jvm = ["-Xmx256m", "-XX:TieredStopAtLevel=1", f"-Dznode.container.checkIntervalMs={cleanup_ms}"]
    jvm += [f"-Dzookeeper.{option}" for option in options]
    home = sample.scratch / name / "server-1"
    home.mkdir(parents=True)
    (home / "data").symlink_to(sample.folder(DATA).absolute())
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, variables):
            server = stack.enter_context(ZooKeeper(home.parent, 1, tick_ms=200, jvm=jvm))
        yield server.hosts


def future_clock():
    """Return the variables that set the wall clock of a process far ahead."""
    library = subprocess.check_output(["faketime", "-m", "now", "printenv", "LD_PRELOAD"], text=True).strip()
    return {
        "LD_PRELOAD": library,
        "FAKETIME": f"+{FOREVER_S}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }


def keys_in(backup):
    """Return the value, the stored TTL, and what a restore makes of the TTL and its end, for each key of a backup."""
    from synod.core.tree import Tree, ttl_of
    from synod.tools.backup._file import open_backup
    from synod.tools.backup._restore_online import persistent_znodes

    with open_backup(backup) as (reader, _):
        tree = Tree.restore(reader.chunks())
    restored = persistent_znodes(tree, "/", reader.header.taken_ms)
    found = {}
    for key in ("permanent", "long", "brief"):
        if node := tree.nodes.get(path_of(key).encode()):
            znode = restored[path_of(key)]
            assert f'"{key.upper()}"'.encode() in znode.data
            if znode.ttl_ms:
                assert znode.expires_ms <= max(node.mtime, reader.header.taken_ms) + znode.ttl_ms
            found[key] = (ttl_of(node.owner), znode.ttl_ms)
    return found


class Keys(Kind):
    """A permanent key, an expired key, and one that the server wrote with its clock far ahead, so that it never expires."""

    since = "0.9.0"

    def write(self, sample):
        def write_key(hosts, key, ttl_ms):
            sample.python("-c", WRITER, hosts, key, ttl_ms)
            with connected(hosts) as client:
                wait_for(lambda: not client.get_children("/state/system:shop/clients"), "the end of the session")
                return client.exists(path_of(key)).mtime + ttl_ms

        with zookeeper(sample, "future", **future_clock()) as hosts:
            assert write_key(hosts, "long", LONG_MS) > 1000 * (time.time() + FOREVER_S / 2)
        with zookeeper(sample, "present") as hosts:
            write_key(hosts, "permanent", 0)
            end_ms = write_key(hosts, "brief", BRIEF_MS)
            wait_for(lambda: 1000 * time.time() > end_ms, "the expiry")

    def check(self, sample):
        is_postponed = sample.is_since("0.10.0")
        sample.synod("import", DATA, "imported.synod")
        expected = {"permanent": (0, None), "long": (LONG_MS, LONG_MS)}
        found = keys_in("imported.synod")
        assert found == expected | ({} if is_postponed else {"brief": (BRIEF_MS, BRIEF_MS)}), found

        # This system writes no lifetime, so only the release's mark can start its sweep. ZooKeeper deletes a true TTL.
        with (
            zookeeper(sample, "check", cleanup_ms=NEVER_MS if is_postponed else 500) as hosts,
            connected(hosts) as client,
            synod.DistributedSystem(["a"], cell=hosts, namespace="shop") as system,
        ):
            assert system.read(["permanent", "long", "brief"]) == ["PERMANENT", "LONG", None]
            assert sorted(system.keys()) == ["long", "permanent"]
            wait_for(lambda: not client.exists(path_of("brief")), "the deletion of the expired key", patience_s=200)
            assert client.exists(path_of("long"))


class ImportedPostponedTtls(Kind):
    """What `synod import` of 0.9.0 makes of the sample of 0.10.0: a backup in which the TTLs are still postponed."""

    since = "0.9.0"
    until = "0.9.0"

    def write(self, sample):
        with tarfile.open(Path(__file__).parents[1] / "samples" / "ttls_zookeeper" / "0.10.0.tar.xz") as archive:
            archive.extractall(sample.scratch / "0.10.0", filter="data")
        sample.synod("import", sample.scratch / "0.10.0" / DATA, "postponed.synod")

    def check(self, sample):
        found = keys_in("postponed.synod")
        assert found == {
            "permanent": (0, None),
            "long": (POSTPONED_MS + LONG_MS, LONG_MS),
            "brief": (POSTPONED_MS + BRIEF_MS, BRIEF_MS),
        }, found
