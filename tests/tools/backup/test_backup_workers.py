"""Backups and restores keep a namespace's mark, bring back no worker, and disturb no running worker."""

# ruff: noqa: F401, F811 -- imported fixtures

import json

import pytest

import synod
from _cells import Replica
from _waiting import wait_for
from framework.state.admin.backups_world import back_up, cell, hosts
from framework.state.state_commands import run
from synod.formats.state import Layout, WorkerRegistry

pytestmark = pytest.mark.slow

LAYOUT = Layout("system:pics")
REGISTRY = WorkerRegistry(LAYOUT.workers)


def add(request, system):
    total = system.read(request.key, default=0) + request.value
    system.write(request.key, total)
    return total


def pics(hosts, session_timeout_ms=60_000, **options):
    options |= {"namespace": "pics", "session_timeout_ms": session_timeout_ms}
    return synod.DistributedSystem(["a", "b"], hosts, **options)


def new_cell(folder, file):
    replica = Replica(folder)
    replica.format = lambda: run("restore", file, str(replica.config))
    return replica


def added(system, amount):
    return system.process_request(synod.Request("write", "cat", amount)).value


def ephemerals(cell, path=REGISTRY.path):
    own = [path] if cell.exists(path).ephemeral_owner else []
    return own + [found for name in cell.children(path) for found in ephemerals(cell, f"{path}/{name}")]


def check_marked(hosts):
    with pics(hosts) as forgetful, pytest.raises(synod.UserError, match="synod rm -r"):
        added(forgetful, 100)


@pytest.mark.parametrize("is_online", [False, True], ids=["new cell", "running cell"])
def test_a_restored_cell_has_the_mark_and_no_workers(hosts, cell, tmp_path_factory, is_online):
    """A new cell keeps the sessions of the backup until they expire, as it does for locks."""
    folder = tmp_path_factory.mktemp("restored")
    file = str(folder / "cell.synod")
    with pics(hosts, 10_000, handler=add) as system:
        assert added(system, 5) == 5
        assert ephemerals(cell)
        run("backup", file)
    restored = Replica(folder) if is_online else new_cell(folder, file)
    with restored, synod.BlockingCell(restored.hosts) as client:
        if is_online:
            run("restore", file, "--cell", restored.hosts)
        else:
            wait_for(lambda: not client.children(REGISTRY.entries), "the end of the old worker's session")
        assert ephemerals(client) == []
        [namespace] = json.loads(run("services", "--json", "--cell", restored.hosts).stdout)["namespaces"]
        assert (namespace["name"], namespace["workers"]) == ("system:pics", [])
        check_marked(restored.hosts)
        with pics(restored.hosts, handler=add) as system:
            assert added(system, 1) == 6


def test_a_caller_of_a_restored_cell_cannot_use_the_workers_of_the_original(hosts, tmp_path_factory):
    """Their entries have valid addresses and secrets, and an operator may test a backup next to production."""
    folder = tmp_path_factory.mktemp("restored")
    file = str(folder / "cell.synod")
    with pics(hosts, handler=add) as original:
        assert added(original, 5) == 5
        run("backup", file)
        with (
            new_cell(folder, file) as restored,
            pics(restored.hosts, handler="remote") as caller,
            pytest.raises(synod.NotApplied),
        ):
            caller.process_request(synod.Request("write", "cat", 100), timeout=3)
        assert added(original, 1) == 6


def test_records_are_read_from_a_backup_that_has_workers(hosts, tmp_path_factory):
    file = str(tmp_path_factory.mktemp("backup") / "cell.synod")
    with pics(hosts, handler=add) as system:
        assert added(system, 5) == 5
        run("backup", file)
        for source in (("--snapshot",), ("--from", file)):
            assert run("state", LAYOUT.name, "--export", *source).stdout == '{"key":"cat","state":{"value":5}}\n'
            assert run("state", LAYOUT.name, "--sql", "select key from state", *source).stdout.split() == ["key", "cat"]
        assert added(system, 1) == 6
    run("state", LAYOUT.name, "cat", "--restore", "--from", file, "--yes")
    with pics(hosts, handler=add) as system:
        assert added(system, 2) == 7


def test_workers_keep_serving_through_a_restore(hosts, cell, back_up):
    """Their own values are in use, so only a restore of other znodes is accepted."""
    cell.create("/other", b"old")
    with pics(hosts, handler=add) as system:
        assert added(system, 5) == 5
        restore, workers = back_up(), cell.children(REGISTRY.entries)
        assert added(system, 1) == 6
        cell.set("/other", b"new")
        for below in ("/", LAYOUT.root, REGISTRY.path):
            assert "in use by 1 of" in restore(below, code=2).stderr
        restore("/other")
        assert (cell.get("/other")[0], cell.children(REGISTRY.entries)) == (b"old", workers)
        assert added(system, 1) == 7
    restore("/")
    check_marked(hosts)
    with pics(hosts, handler=add) as system:
        assert added(system, 1) == 6


@pytest.mark.parametrize("has_values", [True, False], ids=["older values", "no namespace"])
def test_a_backup_from_before_the_first_worker_leaves_the_mark(hosts, cell, back_up, has_values):
    """Without the mark, a program that lacks `handler` would store its requests until the workers are back."""
    cell.create("/other")
    if has_values:
        with pics(hosts) as plain:
            plain.write("cat", 2)
    restore = back_up()
    with pics(hosts, handler=add) as system:
        added(system, 5)
    restore("/")
    check_marked(hosts)
    with pics(hosts, handler=add) as system:
        assert added(system, 1) == (3 if has_values else 1)
