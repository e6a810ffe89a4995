"""`synod state` works beside the registry of a namespace's workers, and neither counts nor copies it."""

# ruff: noqa: F401, F811 -- imported fixtures

import json

import pytest

import synod
from framework.state.admin.commands_world import run
from framework.state.state_databases import server, url

pytestmark = pytest.mark.slow

NAME = "system:pics"
CAT = '{"key":"cat","state":{"value":5}}\n'


def add(request, system):
    total = system.read(request.key, default=0) + request.value
    system.write(request.key, total)
    return total


def pics(cell, **options):
    return synod.DistributedSystem(["a", "b"], cell.hosts, namespace="pics", session_timeout_ms=60_000, **options)


def added(system, amount, key="cat"):
    return system.process_request(synod.Request("write", key, amount)).value


def check_only_the_value_is_seen(run):
    [listed] = json.loads(run("--json").stdout)["states"]
    assert (listed["name"], listed["keys"]["count"], listed["responses"]["count"]) == (NAME, 1, 0)
    assert json.loads(run(NAME, "cat").stdout) == {"value": 5}
    assert run(NAME, "--export").stdout == CAT
    assert "0 pending" in run(NAME, "--calls").stdout


def check_marked(cell):
    with pics(cell) as forgetful, pytest.raises(synod.UserError, match="synod rm -r"):
        added(forgetful, 100)


def test_records_are_read_and_changed_while_workers_run(run, synod_cell):
    with pics(synod_cell, handler=add) as system:
        run(NAME, "--limit-keys", "1")
        assert added(system, 5) == 5, "the registry does not count against the limit"
        check_only_the_value_is_seen(run)
        run(NAME, "cat", "--set", '{"value": 9}')
        assert added(system, 1) == 10
        for words in (("--delete", "--yes"), ("--import", "-")):
            assert "in use by 1 of" in run(NAME, *words, stdin=CAT, code=2).stderr
        run(NAME, "cat", "--delete")
        assert added(system, 1) == 1


def test_deleting_and_importing_all_records_keeps_the_mark(run, synod_cell):
    with pics(synod_cell, handler=add) as system:
        added(system, 5)
    check_only_the_value_is_seen(run)
    run(NAME, "--delete", "--yes")
    assert json.loads(run("--json").stdout)["states"] == []
    run(NAME, "--import", "-", stdin=CAT)
    check_marked(synod_cell)
    with pics(synod_cell, handler=add) as system:
        assert added(system, 1) == 6


def test_the_records_move_to_postgresql_and_back(run, synod_cell, url):
    with pics(synod_cell, handler=add) as system:
        added(system, 5)
        assert "in use by 1 of" in run(NAME, "--move-to", "postgresql", "--database", url, code=2).stderr
    run(NAME, "--move-to", "postgresql", "--database", url)
    assert run(NAME, "--export", "--database", url).stdout == CAT
    run(NAME, "--move-to", "cell", "--database", url)
    check_marked(synod_cell)
    with pics(synod_cell, handler=add) as system:
        assert added(system, 1) == 6
