"""Shared by the tests of services and systems: a cell to test against. Their `conftest.py` files import the fixtures."""

import contextlib
from collections.abc import AsyncIterator

import pytest

import synod.server.embedded
from client.client_systems import shared
from synod.base import SECOND
from synod.client import Cell, connect


@contextlib.asynccontextmanager
async def client_of(hosts: str, **options) -> AsyncIterator[Cell]:
    async with connect(hosts, **options) as cell:
        yield cell


def local_cell() -> synod.server.embedded.LocalCell:
    return synod.server.embedded.local()


@pytest.fixture(scope="session")
def local_hosts():
    """A cell of one replica, for the whole run of this worker."""
    with local_cell() as cell:
        yield cell.hosts


@pytest.fixture(scope="session")
def zookeeper_hosts(tmp_path_factory):
    """One Apache ZooKeeper server, for the whole run of this worker; tests of other rooms use it as well."""
    with shared("zookeeper", tmp_path_factory.mktemp("zookeeper")) as hosts:
        yield hosts


@pytest.fixture(params=["synod", pytest.param("zookeeper", marks=pytest.mark.requires("zookeeper"))])
def hosts(request):
    """The addresses of a cell: synod's, and ZooKeeper's where it is installed."""
    return request.getfixturevalue("local_hosts" if request.param == "synod" else "zookeeper_hosts")


@pytest.fixture
async def cell(local_hosts):
    """A started client of the synod cell."""
    async with client_of(local_hosts) as started:
        yield started


@pytest.fixture
def still(monkeypatch):
    """Stop the balancers' clock, so that an ejected instance stays ejected, however long a test takes."""
    for module in (
        "distributed_system.nodes._nodes",
        "distributed_system.requests._dispatch",
        "http.transport._balancers",
        "http.transport._transport",
    ):
        monkeypatch.setattr(f"synod.framework.{module}.now_micros", lambda: SECOND)


@pytest.fixture
def unique(request):
    """A name that no other test uses."""
    return f"t{abs(hash(request.node.nodeid)):x}"
