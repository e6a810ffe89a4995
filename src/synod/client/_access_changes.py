"""Tells whether someone's access to the cell may have ended.

Only operators can read the users. But every client may read the `Stat` of `/zookeeper/synod`, whatever its rights and its
chroot. Its `mzxid` changes when a member is removed, and its `pzxid` when `synod user` takes access away. It has no watch for
the `pzxid` that a limited user could set, so callers poll.
"""

from __future__ import annotations

from synod.base import NoNode
from synod.wire import Exists, Stat, take_stat

from ._cell import SYNOD_MARKER_PATH, Cell


def has_logins(cell: Cell) -> bool:
    """Return whether a client's cell can have users and edge sites, which both need TLS."""
    return cell._login.tls is not None  # noqa: SLF001 -- this package's own class


async def access_version(cell: Cell) -> int:
    """Return a number that changes whenever access ends, and rarely otherwise. With Apache ZooKeeper, it is always 0.

    Raises:
        SynodError: the cell did not respond.
    """
    try:
        stat: Stat = await cell.submit(
            Exists(SYNOD_MARKER_PATH), SYNOD_MARKER_PATH, take_stat, repeatable=True, in_chroot=False
        )
    except NoNode:
        return 0
    return max(stat.mzxid, stat.pzxid)
