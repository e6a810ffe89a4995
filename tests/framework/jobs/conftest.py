"""Fixtures for tests of jobs: a cell in this process, which all tests share."""

import pytest

from client.client_systems import clients, shared


@pytest.fixture(scope="session")
def hosts(tmp_path_factory):
    """The address of a cell in this process."""
    with shared("local", tmp_path_factory.mktemp("local")) as hosts:
        yield hosts


@pytest.fixture
async def client(hosts):
    """A started client."""
    async with clients() as make:
        yield await make(hosts)
