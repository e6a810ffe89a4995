"""Create the znodes of rate limits so that they are removed when they are no longer needed.

A limit that is unused and full again is the same as a new limit, so its znode can be deleted. The znode is therefore
created with a time to live, and its directories are containers: the cell cleans up even if every client crashes. A time
to live cannot be changed, but a znode with a child does not expire. A limit that needs more time, after a long pause or a
change of its rate, gets a child with a longer time to live.

Apache ZooKeeper rejects a time to live by default. There, each client that creates limits also deletes the expired
limits next to them, for as long as that client runs. ZooKeeper accepts a time to live with
`zookeeper.extendedTypesEnabled=true`. It measures that time on its wall clock, so setting the clock forward can reset
limits early. In a cell, the limit holds if a single clock is set forward: that of the leader, or that of a process that
starts using the limit.

A znode is deleted when it has been unused for `burst / rate` seconds plus ten. Two kinds are never deleted: a znode
that the application created itself, for example with an ACL, and a path that was a directory of other limits before it
became a limit.

A znode can expire and be created again between a process's read and its write. That process detects this and empties
the limit. Until it has done so, other processes can take one extra burst.

Apache ZooKeeper lists its expired znodes, and later deletes them by their paths. So it can delete a limit that was used
again in between, or the child that extends its life. The next process then creates a full limit without a pause, which
allows one extra burst. Shares of the lost limit are used on top of that until their processes read the znode again, for at
most `LEASE_S`. Unlike keys, limits keep their true time to live there: no process that runs for long may exist to delete them.
"""

import asyncio
import contextlib
import math
import posixpath
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from synod.base import BadVersion, NoAuth, NodeExists, NoNode, NotEmpty, QuotaExceeded, SynodError, Unimplemented
from synod.client.connection._clock import rng_here
from synod.client.znodes._background import start_task
from synod.client.znodes._directory import make_directory
from synod.wire import Stat
lazy from synod.client.znodes._client import Client

from ._ledger import Ledger, Mark

TTL_S_MAX: Final = 2**30
"""The longest time to live that is requested: 34 years, just below ZooKeeper's maximum."""

SWEEP_S_MAX: Final = 600.0
"""Maximum number of seconds between two sweeps."""


class Expiry:
    """Creates and removes the znodes of one client's limits. It keeps no reference to the client."""

    def __init__(self) -> None:
        self._has_ttl = True  # until the server rejects one
        self._areas: dict[str, tuple[str, int]] = {}  # by top-level name: the directory to sweep, and the deepest level
        self._sweep_s = SWEEP_S_MAX
        self._is_sweeping = False
        self._has_work = False

    async def create(self, cell: Client, path: str, ledger: Ledger, clocks: Callable[[], Mark]) -> Stat:
        """Create the znode of a limit, and its missing parents.

        Args:
            cell: the client.
            path: of the limit.
            ledger: the content.
            clocks: returns lower bounds of this client's and the cell's wall clock, for sweeps.

        Raises:
            NodeExists: another client was faster.
        """
        ttl = min(math.ceil(ledger.lifetime), TTL_S_MAX)
        while True:
            has_ttl = self._has_ttl
            data = replace(ledger, ttl=ttl, is_swept=not has_ttl).encode()
            try:
                _, stat = await cell.create_stat(path, data, ttl_ms=ttl * 1_000 if has_ttl else None)
            except NoNode:
                parent = posixpath.dirname(path)
                await (cell.ensure_path(parent) if parent.count("/") == 1 else make_directory(cell, parent))
            except Unimplemented:
                if not has_ttl:
                    raise
                self._has_ttl = False
            else:
                if not has_ttl:
                    self._sweep_later(cell, path, ttl, clocks)
                return stat

    async def extend(self, cell: Client, path: str, seconds: float) -> float:
        """Keep a limit's znode for at least twice this long; return for how many seconds it is kept."""
        ttl = min(1 << math.ceil(2 * seconds).bit_length(), TTL_S_MAX)
        child = f"{path}/.keep-{ttl}"
        if self._has_ttl:
            # Without a time to live, or with an ACL or a quota that an operator has set, the znode is permanent anyway.
            with contextlib.suppress(Unimplemented, NoAuth, QuotaExceeded):
                try:
                    await cell.create(child, ttl_ms=ttl * 1_000)
                except NodeExists:
                    await cell.set(child, b"")
        return ttl

    async def keep(self, cell: Client, path: str) -> None:
        """Make a directory permanent before it becomes a limit. ZooKeeper deletes empty containers even if they hold data."""
        with contextlib.suppress(NodeExists, NoAuth, QuotaExceeded):
            await cell.create(f"{path}/.keep")

    def _sweep_later(self, cell: Client, path: str, ttl: float, clocks: Callable[[], Mark]) -> None:
        parent = posixpath.dirname(path)
        top = parent.split("/")[1]
        directory, depth = self._areas.get(top, (parent, 0))
        self._areas[top] = posixpath.commonpath((directory, parent)), max(depth, path.count("/"))
        self._sweep_s = min(self._sweep_s, ttl / 2)
        self._has_work = True
        if not self._is_sweeping and not cell.is_closed:
            self._is_sweeping = True
            start_task(cell, "the cleanup of rate limits", self._sweep(cell, clocks))

    async def _sweep(self, cell: Client, clocks: Callable[[], Mark]) -> None:
        """Delete expired limits, including those of other clients, until none is left to wait for."""
        try:
            while self._has_work:
                await asyncio.sleep(self._sweep_s * rng_here().uniform(0.5, 1.0))
                self._has_work = False
                for directory, depth in list(self._areas.values()):
                    await self._sweep_below(cell, directory, depth, clocks)
        finally:
            self._is_sweeping = False

    async def _sweep_below(self, cell: Client, directory: str, depth: int, clocks: Callable[[], Mark]) -> None:
        try:
            names = list(await cell.children(directory))
            rng_here().shuffle(names)  # clients that sweep concurrently share the work
            for name in names:
                path = posixpath.join(directory, name)
                with contextlib.suppress(NoNode, NoAuth, ValueError):
                    data, stat = await cell.get(path)
                    if stat.children_count and path.count("/") < depth:
                        await self._sweep_below(cell, path, depth, clocks)
                    await self._delete_if_expired(cell, path, Ledger.decode(data), stat, clocks())
        except NoNode, NoAuth:
            pass
        except SynodError:
            self._has_work = not cell.is_closed  # the next sweep tries again

    async def _delete_if_expired(self, cell: Client, path: str, ledger: Ledger, stat: Stat, now: Mark) -> None:
        if not ledger.is_swept or stat.aversion or stat.children_count:
            return
        age = min(now.cell - stat.mtime / 1_000, now.own - ledger.mark.own if ledger.mark else math.inf)
        if age < ledger.lifetime:
            self._has_work = True
            return
        with contextlib.suppress(BadVersion, NotEmpty):  # it is in use again
            await cell.delete(path, version=stat.version)
