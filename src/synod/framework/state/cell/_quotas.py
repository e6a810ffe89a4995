"""The limits of a service's state. They are quotas of the cell, so every replica enforces them in the write itself.

State lives in the memory of each replica. Without a limit, one service could take down the locks and jobs of all others.

A service sets its quotas at its first start, because a path with more than 100,000 znodes cannot get one later.

docs/reference/performance.md has the memory that a key takes. Apache ZooKeeper enforces the limits only with
`zookeeper.enforceQuota=true`. Without it, a service can fill ZooKeeper's memory, and only the warning at 80% remains.
"""

import contextlib
import re
from collections.abc import Mapping
from typing import Final

from synod.base import NodeExists, NoNode, NotEmpty
from synod.client import Cell
from synod.formats.state import Usage, encode_limits
from synod.wire import Create, Delete, GetData, SetData, take_data

COUNT_DEFAULT: Final = 250_000
"""Default limit of keys, and of stored responses. With small values, each takes less than a kilobyte in a replica."""

KEY_BYTES_DEFAULT: Final = 128 << 20
RESPONSE_BYTES_DEFAULT: Final = 64 << 20

WARNING_PERCENT: Final = 80

_QUOTAS: Final = "/zookeeper/quota"


class Quotas:
    """Reads and sets the quota of a directory. Quotas are outside of every chroot.

    Args:
        cell: a started client.
    """

    def __init__(self, cell: Cell) -> None:
        self._cell = cell

    async def usage(self, directory: str) -> Usage | None:
        """Return what a directory holds, or None if it has no quota."""
        quota = self._path(directory)
        try:
            return Usage.of(await self._get(f"{quota}/zookeeper_stats"), await self._get(f"{quota}/zookeeper_limits"))
        except NoNode:
            return None

    def limits_in(self, znodes: Mapping[str, bytes], directory: str) -> Usage:
        """Return the limits that a directory has in the znodes of a backup."""
        return Usage.of(b"", znodes.get(f"{self._path(directory)}/zookeeper_limits", b""))

    async def create(self, directory: str, *, entries_max: int, size_max: int) -> None:
        """Give a directory a quota, unless it has one. That is only possible while it has at most 100,000 znodes."""
        quota = self._path(directory)
        parents = [quota[: found.start()] for found in re.finditer("/|$", quota) if found.start() >= len(_QUOTAS)]
        znodes = [
            *(Create(parent) for parent in parents),
            Create(f"{quota}/zookeeper_limits", encode_limits(entries_max, size_max)),
            Create(f"{quota}/zookeeper_stats", b"count=0,bytes=0"),
        ]
        for znode in znodes:
            with contextlib.suppress(NodeExists):
                await self._cell.submit(znode, znode.path, None, in_chroot=False)

    async def change(self, directory: str, *, entries_max: int, size_max: int) -> None:
        """Replace the limits of a directory that has a quota."""
        limits = SetData(f"{self._path(directory)}/zookeeper_limits", encode_limits(entries_max, size_max))
        await self._cell.submit(limits, limits.path, None, in_chroot=False)

    async def remove(self, directory: str) -> None:
        """Remove the quota of a directory, and its parents unless they lead to other quotas."""
        quota = self._path(directory)
        for path in (f"{quota}/zookeeper_limits", f"{quota}/zookeeper_stats", quota, quota.rpartition("/")[0]):
            with contextlib.suppress(NoNode, NotEmpty):
                await self._cell.submit(Delete(path), path, None, in_chroot=False)

    def _path(self, directory: str) -> str:
        return f"{_QUOTAS}{self._cell.chroot}{directory}"

    async def _get(self, path: str) -> bytes:
        data, _ = await self._cell.submit(GetData(path), path, take_data, repeatable=True, in_chroot=False)
        return data
