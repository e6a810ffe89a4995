"""A restore into a running cell, and an export from a backup, revive no expired key and renew no other."""

# ruff: noqa: F401, F811 -- imported fixtures

import json
import time
from datetime import datetime

import pytest

from _backup_files import CONFIGURATION, file_of, written
from framework.state.admin.backups_world import ROOT, cell, hosts
from framework.state.state_commands import run
from synod.core.tree import TTL, Tree
from synod.core.tree._acl import OPEN_ACL
from synod.formats.state import BUCKETS, Layout, StateValue
from synod.tools.backup import _restore_online

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
LAYOUT = Layout("shop")


class Backup:
    """A backup that was taken two hours ago. Every znode was written `age_h` hours of cell time before that."""

    def __init__(self, folder):
        self.taken_ms = int(time.time() * 1000) - 2 * HOUR_MS
        self._file = folder / "cell.synod"
        self._tree = Tree(zxid=1, configuration=CONFIGURATION.encode())
        self._tree.slot, self._tree.cell_time_ms = 3, 100 * HOUR_MS
        for path in ("/state", ROOT, LAYOUT.keys, *(f"{LAYOUT.keys}/{bucket}" for bucket in BUCKETS)):
            self.add(path)

    def add(self, path, data=b"", *, ttl_h=0, age_h=0, outage_h=0):
        mtime = self.taken_ms - (age_h + outage_h) * HOUR_MS
        node = self._tree.new_znode(path.encode(), data, OPEN_ACL, 1, mtime, TTL + ttl_h * HOUR_MS if ttl_h else 0)
        if ttl_h:
            node.written_ms -= age_h * HOUR_MS
        self._tree.attach(node, self._tree.nodes[(path.rpartition("/")[0] or "/").encode()])

    def add_key(self, key, *, ttl_h, **times):
        value = StateValue(b"0" * 16, ttl_h * HOUR_MS, b'{"stock":1}')
        self.add(LAYOUT.key_path(key), value.encoded(), ttl_h=ttl_h, **times)

    def write(self):
        return written(self._file, file_of(self._tree, taken_ms=self.taken_ms))


def hours_left(*words):
    rows = map(json.loads, run("state", "shop", "--export", *words).stdout.splitlines())
    ends = {row["key"]: datetime.fromisoformat(row["expires_at"]).timestamp() for row in rows}
    return {key: round((end - time.time()) / 3600) for key, end in ends.items()}


def test_keys_keep_only_the_rest_of_their_lifetime(hosts, cell, tmp_path):
    backup = Backup(tmp_path)
    backup.add_key("/over", ttl_h=4, age_h=3)
    backup.add_key("/aged", ttl_h=10, age_h=3)
    backup.add_key("/paused", ttl_h=10, age_h=4, outage_h=50)
    file = backup.write()
    assert hours_left("--from", file) == {"/over": -1, "/aged": 5, "/paused": 4}
    restore = ("restore", file, "--cell", hosts, "--force", "--below")
    assert "skipped 1 znode" in run(*restore, ROOT).stderr
    assert hours_left() == {"/aged": 5, "/paused": 4}
    assert "has expired since" in run(*restore, LAYOUT.key_path("/over"), code=2).stderr


def test_the_znode_of_a_key_has_the_lifetime_that_its_value_names(hosts, tmp_path, monkeypatch):
    """The server expires the znode, and a write compares the value's lifetime with its own."""
    backup, created, batches = Backup(tmp_path), {}, _restore_online._batches

    def noted(changes):
        for batch in batches(changes):
            created.update((change.path, change) for change in batch)
            yield batch

    monkeypatch.setattr(_restore_online, "_batches", noted)
    backup.add_key("/aged", ttl_h=10, age_h=3)
    backup.add("/other", ttl_h=10, age_h=3)
    run("restore", backup.write(), "--cell", hosts, "--force")
    key = created[LAYOUT.key_path("/aged")]
    assert StateValue.of(key.path, key.data).ttl_ms == key.ttl_ms <= 5 * HOUR_MS
    assert created["/other"].ttl_ms == 10 * HOUR_MS


def test_an_expired_znode_is_restored_only_for_a_child_that_lives(hosts, cell, tmp_path):
    backup = Backup(tmp_path)
    backup.add("/app")
    for parent, child_ttl_h in (("/app/over", 1), ("/app/held", 9)):
        backup.add(parent, ttl_h=1)
        backup.add(f"{parent}/child", ttl_h=child_ttl_h)
    done = run("restore", backup.write(), "--cell", hosts, "--below", "/app", "--json")
    assert (cell.children("/app"), json.loads(done.stdout)["znodes"]) == (["held"], 3)
