"""A `Site` on either store, for services that read `BANK_DATABASE`."""

# ruff: noqa: F401, F811 -- imported fixtures

import pytest

from framework.state.state_databases import server, url
from releases.processes import Site


@pytest.fixture
def cell_site(synod_cell, tmp_path):
    return Site(tmp_path, SYNOD_CELL=synod_cell.hosts)


@pytest.fixture
def postgres_site(synod_cell, url, tmp_path):
    return Site(tmp_path, SYNOD_CELL=synod_cell.hosts, BANK_DATABASE=url)


@pytest.fixture
def site(store, request):
    """The site of a test with the parameter `store`."""
    return request.getfixturevalue(f"{store}_site")
