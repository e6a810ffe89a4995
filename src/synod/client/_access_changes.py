"""Tells whether someone's access to the cell may have ended, so that the secrets which they could read can be replaced.

The list of users would show that, but only operators can read it. So the signal is the `Stat` of the znode `/zookeeper/synod`, which
every client may read, whatever its rights and its chroot. Two of its fields hold a *zxid*, the growing number of a transaction:

    field    is the zxid of the last change of    which happens when
    -------  -----------------------------------  ------------------------------------------------------------------
    mzxid    the znode's data                     the cell's members change, as when an edge site is removed
    pzxid    the znode's list of children         `synod user` takes access away: it creates and deletes a child

A user with limited rights may not watch the children of that znode. So callers poll, as `http.serving._secret_renewal` does.
"""

from synod.base import NoNode
from synod.wire import Exists, Stat, take_stat

from ._cell import SYNOD_MARKER_PATH, Cell


def has_logins(cell: Cell) -> bool:
    """Return whether a client's cell can have users and edge sites, which both need TLS. Otherwise there is nothing to poll."""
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
    except NoNode:  # only a synod cell has this znode
        return 0
    return max(stat.mzxid, stat.pzxid)  # a new zxid exceeds all earlier ones, so a change of either raises this
