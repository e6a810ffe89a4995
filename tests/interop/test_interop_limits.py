"""Rate limits on Apache ZooKeeper with its default configuration, which has no znodes with a time to live."""

import asyncio

import pytest

import synod
from _peers import JVM, ZooKeeper
from _waiting import wait_until


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
def test_clients_remove_expired_limits(tmp_path):
    """Including those of a client that is gone."""

    async def main(hosts):
        async with synod.connect(hosts, timeout=60) as gone:
            assert await gone.limit("/limits/anna", rate=10).take()
        async with synod.connect(hosts, timeout=60) as cell:
            assert await cell.limit("/limits/ben", rate=10).take()
            assert await cell.limit("/limits/slow", rate=0.001).take()

            async def is_clean():
                return list(await cell.children("/limits")) == ["slow"]

            await wait_until(is_clean, "the removal of the expired limits")

    with ZooKeeper(tmp_path, 1, jvm=JVM) as system:
        asyncio.run(main(system.hosts))
