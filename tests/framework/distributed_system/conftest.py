"""A system is tested against a synod cell and, where they may differ, against Apache ZooKeeper."""

# ruff: noqa: F401 -- imported fixtures

import pytest

import synod
from framework.service.service_world import cell, hosts, local_hosts, still, unique, zookeeper_hosts


@pytest.fixture(params=[synod.DistributedSystem, synod.AsyncDistributedSystem], ids=["blocking", "asyncio"])
def twin(request):
    """Each of the two classes, for `system_twins.opened`."""
    return request.param
