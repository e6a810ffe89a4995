"""A backup can be restored into Apache ZooKeeper, which is the way out of synod."""

import secrets

import pytest

from synod.client import connect
from synod.tools.backup._restore_online import OnlineRestore, RestorableZnode, restore_users
from synod.tools.cli._output import print_error
from synod.tools.cli._progress import show_progress
from synod.wire import ACL, OPEN_ACL, PERM_READ

pytestmark = [pytest.mark.slow, pytest.mark.requires("zookeeper")]


async def test_zookeeper_continues_the_sequence_numbers_of_a_backup(zookeeper):
    """One directory exists already, one is empty, and one has an ACL. ZooKeeper is not marked as a cell of synod."""
    top = f"/restored-{secrets.token_hex(4)}"
    wanted = {path: RestorableZnode(b"", OPEN_ACL) for path in (top, f"{top}/empty")}
    wanted[f"{top}/protected"] = RestorableZnode(b"", (ACL(PERM_READ, "world", "anyone"),))
    counters = {top: 10, f"{top}/empty": 613, f"{top}/protected": 3}
    async with connect(f"127.0.0.1:{zookeeper.ports[0]}") as cell:
        await cell.create(top)
        await OnlineRestore(
            cell, wanted, top, force=True, counters=counters, warn=print_error, progress=show_progress
        ).run()
        await restore_users(cell, {"/zookeeper/synod/users/app": b""}, warn=print_error)
        for path in (top, f"{top}/empty"):
            assert await cell.create(f"{path}/n-", sequential=True) == f"{path}/n-{counters[path]:010}"
        assert await cell.exists("/zookeeper/synod") is None
        await cell.delete(top, recursive=True)
