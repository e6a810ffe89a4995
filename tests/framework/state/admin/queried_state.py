"""A real cell with imported state, and SQL over it."""

import json
from decimal import Decimal

import pytest

from _cells import Replica
from framework.state.state_commands import run
from synod.client import BlockingCell
from synod.formats.state import Layout, encode_shapes

STORES = ["cell", pytest.param("postgres", marks=pytest.mark.requires("postgres"))]


@pytest.fixture(scope="module")
def replica(tmp_path_factory):
    with Replica(tmp_path_factory.mktemp("replica")) as running:
        yield running


@pytest.fixture
def cell(replica, tmp_path, monkeypatch):
    """A client of a real cell. Each test has its own chroot and working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SYNOD_CELL", hosts := f"{replica.hosts}/{tmp_path.name}")
    with BlockingCell(replica.hosts) as client:
        client.create(f"/{tmp_path.name}")
    with BlockingCell(hosts) as client:
        yield client


def load(states, *words, name="shop"):
    lines = (json.dumps({"key": key, "state": state}) for key, state in states.items())
    run("state", name, "--import", "-", *words, stdin="\n".join(lines))


def shaped(cell, *shapes):
    cell.create(Layout("shop").shapes, encode_shapes(shapes))


def rows(query, *words, name="shop"):
    return json.loads(run("state", name, "--sql", query, "--json", *words).stdout, parse_float=Decimal)["rows"]
