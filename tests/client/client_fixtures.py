"""Fixtures to test clients and recipes with a cell in this process, a real cell of three replicas, and Apache ZooKeeper."""

import contextlib

import pytest

from client.client_systems import SYSTEMS, Relay, clients, shared, unique_root


@pytest.fixture(scope="session")
def hosts_of(tmp_path_factory):
    """Returns the addresses of a system by its name; each system is started when it is first used."""
    with contextlib.ExitStack() as stack:
        known: dict[str, str] = {}

        def hosts_of(name: str) -> str:
            if name not in known:
                known[name] = stack.enter_context(shared(name, tmp_path_factory.mktemp(name)))
            return known[name]

        yield hosts_of


@pytest.fixture(params=SYSTEMS)
def hosts(request, hosts_of):
    """The addresses of each system in turn."""
    return hosts_of(request.param)


@pytest.fixture
def local_hosts(hosts_of):
    """The address of the cell in this process."""
    return hosts_of("local")


@pytest.fixture
def root():
    """A path that no other test uses; the znode does not exist yet."""
    return unique_root()


@pytest.fixture
async def client():
    """Creates started clients: `await client(hosts)`."""
    async with clients() as make:
        yield make


@pytest.fixture
async def relay(local_hosts):
    """A connection to the cell in this process that the test can cut."""
    async with Relay(local_hosts) as cable:
        yield cable
