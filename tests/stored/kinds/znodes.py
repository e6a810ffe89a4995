"""One tree of znodes in each place that can hold it: the log, a snapshot, a backup, and a cell that began with a backup."""

import json
import time
from pathlib import Path

from kazoo.exceptions import ZookeeperError
from kazoo.security import make_acl, make_digest_acl

from _waiting import wait_for
from stored.clients import connected, create_container, create_with_ttl, znodes_below
from stored.replicas import Replicas
from stored.sample import Kind

LOGIN = "owner:secret"
QUOTA = "/zookeeper/quota/app/limited"
TTL_MS = 30 * 365 * 86_400_000
"""A TTL cannot be much longer. The znode that has it never expires, because it has a child."""

BACKUP = "cell.synod"
LONG_SESSIONS = "session.timeout_ms_max = 600000"
FREQUENT_SNAPSHOTS = "limits.snapshot_log_bytes = 65536"


def is_accepted(request, *arguments, **options):
    try:
        request(*arguments, **options)
    except ZookeeperError:
        return False
    return True


def fill(sample, client):
    """Write the tree. Version 0.1.0 runs at feature level 1, so its log must be replayed by the rules of that level."""
    has_level_2 = sample.is_since("0.2.0")
    client.create("/app")
    client.create("/app/null", None)
    client.create("/app/sectors", bytes(2_000) + bytes(range(256)) * 40)
    private = [make_digest_acl("owner", "secret", all=True), make_acl("ip", "10.0.0.0/8", read=True)]
    client.create("/app/café", b"\0\xff", acl=private[:1])
    client.set("/app/café", b"\xff\0")
    client.set_acls("/app/café", private)
    for number in range(4):
        last = client.create("/app/queue/n-", b"%d" % number, sequence=True, makepath=True)
    both = client.transaction()
    both.delete(last)
    both.set_data("/app/queue", b"three")
    both.commit()

    certificate = [make_acl("x509", "CN=app", all=True), *private]
    assert is_accepted(client.create, "/app/x509", acl=certificate) == has_level_2
    assert is_accepted(create_with_ttl, client, "/app/ttl", TTL_MS) == has_level_2
    client.create("/app/ttl/child", makepath=True)

    create_container(client, "/app/limited", b"12")
    client.create("/app/limited/a", b"34")
    client.create(f"{QUOTA}/zookeeper_limits", b"count=-1,bytes=-1=;countHardLimit=2", makepath=True)
    client.create(f"{QUOTA}/zookeeper_stats", b"count=0,bytes=0")
    assert is_accepted(client.create, "/app/limited/b", b"5") != has_level_2

    create_container(client, "/app/set")
    client.delete(client.create("/app/set/child"))
    client.set("/app/set", b"a value keeps a container from level 2 on")
    while not has_level_2 and client.exists("/app/set"):
        time.sleep(5)  # each poll writes, and more writes would enlarge the sample
        client.set("/app", b"")  # level 1 deletes containers with the first write of each minute


def check_rules(sample, hosts):
    """Counters continue, ACLs protect, and quotas and containers work, also those of level 1."""
    with connected(hosts) as stranger:
        assert not is_accepted(stranger.get, "/app/café")
    with connected(hosts, LOGIN) as client:
        assert client.create("/app/queue/n-", sequence=True) == "/app/queue/n-0000000004"
        usage = b"count=2,bytes=4" if sample.is_since("0.2.0") else b"count=3,bytes=5"
        wait_for(lambda: client.get(f"{QUOTA}/zookeeper_stats")[0] == usage, "the usage of the quota")
        assert not is_accepted(client.create, "/app/limited/c")


def check_kinds_of_znodes(sample, name, backup):
    """A `Stat` does not show whether a znode is a container, or has a TTL. A backup does."""
    from synod.core.tree import Tree
    from synod.tools.backup._file import open_backup
    from synod.tools.backup._restore_online import persistent_znodes

    with open_backup(str(backup)) as (reader, _):
        znodes = persistent_znodes(Tree.restore(reader.chunks()), "/app", reader.header.taken_ms)
    containers = [path for path, znode in znodes.items() if znode.container]
    ttls = {path: znode.ttl_ms for path, znode in znodes.items() if znode.ttl_ms}
    if sample.is_since("0.2.0"):
        assert (containers, ttls) == (["/app/limited", "/app/set"], {"/app/ttl": TTL_MS})
    else:
        assert (containers, ttls) == (["/app/limited"], {})
    assert sorted(znodes) == sorted(sample.recorded(name))


def check_tree(sample, name, hosts):
    with connected(hosts, LOGIN) as client:
        found, recorded = znodes_below(client, "/app"), sample.recorded(name)
    assert sorted(found) == sorted(recorded), sorted(found)
    for path, znode in found.items():
        assert znode == recorded[path], f"{path} is {znode}, but was {recorded[path]}"


def check_sound(sample, path):
    verdict = json.loads(sample.synod("verify", path, "--json").stdout)
    assert (verdict["sound"], verdict["damage"]) == (True, [])


class Log(Kind):
    """The directory of a killed replica that has no snapshot. One client has not closed its session."""

    since = "0.1.0"

    def write(self, sample):
        with Replicas(sample, "log", settings=LONG_SESSIONS) as cell:
            cell.format()
            cell.start()
            with connected(cell.hosts, LOGIN, timeout=600) as client:
                client.create("/held", b"lock", ephemeral=True)
                session_id, password = client.client_id
                sample.record("session", [session_id, password.hex()])
                fill(sample, client)
                sample.record("log", znodes_below(client, "/app"))
                cell.kill()
        assert not list(cell.directory(1).glob("*.snap"))

    def check(self, sample):
        with Replicas(sample, "log", settings=LONG_SESSIONS) as cell:
            check_sound(sample, cell.directory(1))
            sample.synod("backup", "rescued.synod", "--from-dir", cell.directory(1))
            check_kinds_of_znodes(sample, "log", "rescued.synod")
            cell.start()
            session_id, password = sample.recorded("session")
            with connected(cell.hosts, client_id=(session_id, bytes.fromhex(password))) as client:
                assert client.client_id[0] == client.exists("/held").ephemeralOwner == session_id
            check_tree(sample, "log", cell.hosts)
            check_rules(sample, cell.hosts)


class Snapshot(Kind):
    """A directory whose log no longer has the tree. It has the last write, which follows the snapshots."""

    since = "0.1.0"

    def write(self, sample):
        with Replicas(sample, "snapshot", settings=FREQUENT_SNAPSHOTS) as cell:
            cell.format()
            cell.start()

            def snapshots():
                return set(cell.directory(1).glob("*.snap"))

            with connected(cell.hosts, LOGIN) as client:
                fill(sample, client)
                earlier = snapshots()
                wait_for(lambda: client.set("/app", bytes(4_000)) and len(snapshots() - earlier) >= 2, "two snapshots")
                client.create("/app/last", b"in the log")
                sample.record("snapshot", znodes_below(client, "/app"))
            sample.synod("backup", BACKUP, "--cell", cell.hosts)

    def check(self, sample):
        with Replicas(sample, "snapshot") as cell:
            check_sound(sample, cell.directory(1))
            cell.start()
            check_tree(sample, "snapshot", cell.hosts)
            check_rules(sample, cell.hosts)


def values_and_acls(znodes):
    """Return what a restore into a running cell keeps of each znode."""
    return {path: (znode["value"].replace("None", "b''"), znode["acl"]) for path, znode in znodes.items()}


def restore_as_new_cell(sample, folder):
    ports = ["--replicas=1", f"--client-port={sample.free_port()}"]
    sample.synod("restore", BACKUP, "--data-dir", folder, *ports)
    return Path(folder, "replica-1", "synod.toml")


def check_restored_cell(sample, config):
    """Run a replica with the config that a restore has written, but on free ports."""
    addresses = {name: f"127.0.0.1:{sample.free_port()}" for name in ("client", "peer", "http")}
    settings = [f"--set=listen.{name}={address}" for name, address in addresses.items()]
    with sample.process(config.parts[0], "-m", "synod", "serve", config, "--set=timing.first_wait_ms=0", *settings):
        with connected(addresses["client"], LOGIN, connection_retry={"max_tries": -1, "max_delay": 0.1}) as client:
            assert znodes_below(client, "/app") == sample.recorded("snapshot")
        check_rules(sample, addresses["client"])


class Backup(Kind):
    """The backup that `Snapshot` has taken. It is restored as a new cell, and into a running cell."""

    since = "0.1.0"

    def write(self, sample):
        check_sound(sample, BACKUP)

    def check(self, sample):
        check_sound(sample, BACKUP)
        check_kinds_of_znodes(sample, "snapshot", BACKUP)
        check_restored_cell(sample, restore_as_new_cell(sample, "new"))
        with Replicas(sample, "running") as cell:
            cell.format()
            cell.start()
            sample.synod("restore", BACKUP, "--cell", cell.hosts, "--below", "/app")
            with connected(cell.hosts, LOGIN) as client:
                assert values_and_acls(znodes_below(client, "/app")) == values_and_acls(sample.recorded("snapshot"))


class RestoredCell(Kind):
    """The config and the data directory that the release's own restore has written."""

    since = "0.1.0"

    def write(self, sample):
        restore_as_new_cell(sample, "restored")

    def check(self, sample):
        check_restored_cell(sample, Path("restored/replica-1/synod.toml"))
