"""Creates the directories of locks and queues on demand, and deletes them when they are empty.

These directories are container znodes, which the cell deletes some time after their last child. Locking a million keys
therefore leaves no znodes behind, and a key in active use needs no extra request. A contender that finds its directory
missing creates it again. A directory that another application created is left unchanged.

The cell deletes at most 1,000 containers in 10 seconds. So a client that keeps locking new keys deletes the directories
that it created itself (`EmptyDirectories`), and the cell only has to clean up after clients that exited.

A directory normally disappears within 10 seconds of becoming empty, unless the application has set its value or its
ACL. A client deletes its own directories when it has not used them for a minute. Top-level parents, such as `/locks`,
are kept.

Lock waiters and queue items are numbered up to 2^31. The numbering restarts when the directory is empty after number
2^30. If the directory's ACL lists users, only a client with admin permission can restart it. A directory that is never
empty after that point rejects new entries at 2^31 with `QuotaExceeded`, so a queue accepts items again only once all of
its items have been consumed.

Read `make_directory`, `missing_containers`, `EmptyDirectories`, then `renew_directory`.
"""

import asyncio
import contextlib
import re
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final
from weakref import WeakKeyDictionary, ref

from synod.base import NodeExists, NoNode, SynodError, Unimplemented
from synod.wire import Create, Delete, Stat

from ._background import start_task
from ._waiting import REPLY_GRACE_S, parent_of
lazy from ._client import Client

NUMBER_RENEW: Final = 1 << 30
"""Half of the maximum number of a sequential znode: from here on an empty directory is replaced by a new one."""

IDLE_S: Final = 60.0
"""Seconds after its last use when a client deletes a directory that it has created, if it is empty."""

_AT_ONCE: Final = 100
"""Maximum number of directories that are deleted together: few enough not to block other requests."""

_MASKED: Final = ":x"
"""The end of a digest id in an ACL when the cell masks the user's hash, for clients without admin permission."""

_NUMBER: Final = re.compile(r"-?\d{10}$", re.ASCII)


def number_of(name: str) -> int:
    """Return the number at the end of a sequential znode's name; -1 when there is none."""
    found = _NUMBER.search(name)
    return -1 if found is None else int(found.group())


async def make_directory(cell: Client, path: str) -> int:
    """Create a directory and its missing parents.

    They are containers, which the cell deletes when they have been used and are empty. Only a missing znode at the
    first level is created to stay, because the application may keep other znodes there.

    Returns:
        The czxid of the directory if this call has created it; else 0.

    Raises:
        NotApplied: the cell refused, such as for an ACL.
        OutcomeUnknown: some of them may have been created; calling this again is safe.
    """
    while True:
        try:
            _, stat = await cell.create_stat(path, container=True)
        except NodeExists:
            return 0
        except NoNode:
            above = parent_of(path)
            if parent_of(above) == "/":
                await cell.ensure_path(above)
            else:
                await make_directory(cell, above)
        except Unimplemented:  # Apache ZooKeeper before 3.5
            await cell.ensure_path(path)
            return 0
        else:
            return stat.czxid


async def missing_containers(cell: Client, path: str, made: Sequence[object]) -> list[str]:
    """Return the containers to create in front of the first znode in a directory, in one step with it.

    The cell deletes an empty container only after it had a child. So a client that ends, or gives up, between the two
    would leave the directory for good.

    Args:
        cell: a started client.
        path: the directory, which is missing.
        made: how the last try went: a result or an error for each container, the highest first.

    Raises:
        NotApplied: the cell refused to create one, such as for an ACL.
        OutcomeUnknown: some of them may have been created; calling this again is safe.
    """
    if not made:
        return [path]
    if not isinstance(made[-1], BaseException) or isinstance(made[-1], NodeExists):
        return [path]  # another client has deleted it again
    if isinstance(made[-1], Unimplemented):  # Apache ZooKeeper before 3.5
        await cell.ensure_path(path)
        return []
    names = path.split("/")
    containers = ["/".join(names[:end]) for end in range(min(3, len(names)), len(names) + 1)]
    errors = [error for error in made if isinstance(error, BaseException)]
    refused = [error for error in errors if not isinstance(error, NodeExists | NoNode)]
    if not refused:
        if len(made) == len(containers):
            await cell.ensure_path(parent_of(containers[0]))
        return containers
    raise refused[-1]  # those above it may exist: the cell refuses to create these as well, for the ACL of their parent


class EmptyDirectories:
    """Tracks the directories that one client created, and deletes them once they are empty and idle.

    It keeps only a weak reference to the client.
    """

    def __init__(self, cell: Client) -> None:
        self._cell = ref(cell)
        self._made: OrderedDict[str, tuple[float, int]] = OrderedDict()  # time of the last use, in order, and czxid
        self._has_timer = False  # its handle would lead to the event loop, and so could keep the client alive
        self._never_used: dict[str, int] = {}  # and their czxids

    @classmethod
    def of(cls, cell: Client) -> EmptyDirectories:
        """Return the object of this client."""
        found = _by_client.get(cell)
        if found is None:
            found = _by_client[cell] = cls(cell)
        return found

    def made(self, path: str, czxid: int) -> None:
        """Note a directory that this client has just created."""
        self._made[path] = (asyncio.get_running_loop().time(), czxid)
        self._made.move_to_end(path)
        if not self._has_timer:
            self._wait(IDLE_S)

    def made_in_vain(self, path: str, czxid: int) -> None:
        """Note a directory that may never have had a child, so that the cell does not delete it."""
        self.made(path, czxid)
        self._never_used[path] = czxid

    async def end(self) -> None:
        """Delete what the cell would never delete, before the client is closed; does not wait for long."""
        cell, left = self._cell(), list(self._never_used.items())
        self._never_used.clear()
        if cell is not None and cell.state == "connected" and left:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPLY_GRACE_S):
                    await _delete_idle(cell, left)

    def used(self, path: str) -> None:
        """Note that a contender has just left the directory."""
        known = self._made.get(path)
        if known is not None:
            self.made(path, known[1])

    async def unused(self, directories: list[tuple[str, int]]) -> None:
        """Delete directories that this client has just created for a contender that is refused: paths and czxids.

        This waits for it, but not for long: a program that is refused often ends, and closes its client.
        """
        cell = self._cell()
        if cell is not None and directories:
            await asyncio.wait(
                {start_task(cell, "the cleanup of locks", _delete_idle(cell, directories))}, timeout=REPLY_GRACE_S
            )

    def _wait(self, seconds: float) -> None:
        self._has_timer = True
        asyncio.get_running_loop().call_later(seconds, self._sweep)

    def _sweep(self) -> None:
        """Delete the directories that were unused for long enough, and schedule the next sweep for the others."""
        self._has_timer = False
        cell = self._cell()
        if cell is None or cell.state == "closed":
            return
        before = asyncio.get_running_loop().time() - IDLE_S
        due: list[tuple[str, int]] = []
        while self._made:
            path, (used, czxid) = next(iter(self._made.items()))
            if used > before or len(due) == _AT_ONCE:
                self._wait(max(used - before, 0.1))
                break
            due.append((path, czxid))
            self._made.popitem(last=False)
            self._never_used.pop(path, None)
        if due:
            start_task(cell, "the cleanup of locks", _delete_idle(cell, due))


_by_client: WeakKeyDictionary[Client, EmptyDirectories] = WeakKeyDictionary()


async def _delete_idle(cell: Client, directories: list[tuple[str, int]]) -> None:
    """Delete these directories if they are empty and were not changed or created again since."""

    async def delete(path: str, czxid: int) -> None:
        with contextlib.suppress(SynodError):  # it is in use or deleted; after other errors the cell deletes it later
            stat = await cell.exists(path)
            # A client that has set the data or the ACL since wants to keep it.
            if stat is not None and stat.czxid == czxid and not stat.children_count and not stat.aversion:
                await cell.delete(path, version=0)

    await asyncio.gather(*(delete(*directory) for directory in directories))


async def renew_directory(cell: Client, path: str, *, after_refusal: bool = False) -> bool:
    """Replace an empty directory by a new one with the same data and ACL, so that its numbers begin again.

    The new one is no container and stays when it is empty: a stat does not show whether the old one was a container.

    Args:
        cell: a started client.
        path: of the directory.
        after_refusal: a create was refused. That may have another reason, such as a quota: replace the directory only if
            it has run out of numbers.

    Returns:
        False when it is not empty, or may not be replaced. A client without admin permission sees only masked ids of
        users in the ACL. A copy of that ACL would lock these users out.
    """
    if path == "/":
        return False
    try:
        data, stat = await cell.get(path)
        if stat.children_count or (after_refusal and not _has_no_number_left(stat)):
            return False
        acl, _ = await cell.get_acl(path)
        if any(entry.scheme == "digest" and entry.id.endswith(_MASKED) for entry in acl):
            return False
        await cell.multi([Delete(path, stat.version), Create(path, data, tuple(acl))])
    except SynodError:
        return False
    return True


def _has_no_number_left(stat: Stat) -> bool:
    """Whether 2^31 children were created in an empty directory. Its cversion has 32 bits, and counts them and their deletions."""
    return stat.cversion == 0 and stat.pzxid != stat.czxid
