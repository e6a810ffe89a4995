"""Shared by the tests of restores: a replica, its backups, and the paths of a shop's state."""

import pytest

from _cells import Replica
from framework.state.state_commands import run
from synod.client import BlockingCell
from synod.formats.state import Layout

ROOT = "/state/shop"

KEY = Layout("shop").key_path("/items/a")


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    with Replica(tmp_path) as replica:
        monkeypatch.setenv("SYNOD_CELL", replica.hosts)
        yield replica.hosts


@pytest.fixture
def cell(hosts):
    with BlockingCell(hosts) as client:
        yield client


@pytest.fixture
def back_up(hosts, tmp_path_factory):
    """A function that makes a backup, and returns a function that restores it."""

    def make():
        file = str(tmp_path_factory.mktemp("backup") / "cell.synod")
        run("backup", file)
        return lambda below=ROOT, code=0, into=hosts: run(
            "restore", file, "--cell", into, "--below", below, "--force", "--json", code=code
        )

    return make
