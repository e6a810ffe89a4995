"""Reads and writes the znode of one rate limit, and learns the cell's clock from the responses.

The znode can expire and be created again at any time (`_expiry`). Its versions then start over, so a version alone
does not prove that a write has replaced the ledger that was read. `LedgerZnode.has_overwritten` tells.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from synod.base import SECOND, BadArguments, BadVersion, NodeExists, NoNode, QuotaExceeded
from synod.client._errors import Unavailable
from synod.client.connection._clock import clock_here
from synod.wire import Stat
lazy from synod.client.znodes._client import Client

from ._expiry import Expiry
from ._ledger import Ledger, Mark

ANSWER_S: Final = 2.0
"""Seconds that a poll may take. After that the process decides without the cell, as `without_cell` says."""

CLOCK_S: Final = 60.0
"""Seconds for which a reading of the cell's clock is reused for new limits."""


@dataclass
class Commons:
    """What the znodes of one client's limits have in common."""

    expiry: Expiry = field(default_factory=Expiry)
    cell_clock: tuple[float, float] | None = None
    clock_read_at: float = -math.inf


class LedgerZnode:
    """One process's access to the znode.

    Args:
        cell: the client.
        path: of the limit.
        commons: of that client.
        on_new_znode: is called when a read finds another znode than before.

    Attributes:
        written_version: of the znode after this process's last write.
        has_overwritten: whether that write has reached a newer znode than the one that was read.
    """

    def __init__(self, cell: Client, path: str, commons: Commons, on_new_znode: Callable[[], None]) -> None:
        self.written_version = -1
        self.has_overwritten = False
        self._cell = cell
        self._path = path
        self._commons = commons
        self._on_new_znode = on_new_znode
        self._czxid = 0  # identifies the znode
        self._kept_until = -math.inf  # when the child that extends the znode's life expires
        self._cell_clock: tuple[float, float] | None = None  # bounds of how far the cell's clock is ahead of `_now`
        if self._now() - commons.clock_read_at < CLOCK_S:
            self._cell_clock = commons.cell_clock

    async def read_or_create(self, rate: float, burst: float) -> tuple[Ledger, Stat]:
        """Return the ledger. A process that does not know the cell's clock writes it once, as it is, to learn the time.

        Raises:
            BadArguments: the znode is not a rate limit.
        """
        while True:
            try:
                data, stat = await self._cell.get(self._path, timeout=ANSWER_S)
            except NoNode:
                await self._create(_full_ledger(rate, burst))
                continue
            try:
                ledger = Ledger.decode(data) if data else _full_ledger(rate, burst)
            except ValueError:
                raise BadArguments(
                    f"Rate limit {self._path}: the znode holds {data[:40]!r}, which is not a rate limit. Nothing was "
                    "changed or taken. Use another path."
                ) from None
            self._identify(stat)
            with contextlib.suppress(BadVersion, NoNode):
                if not data and stat.cversion:
                    await self._commons.expiry.keep(self._cell, self._path)
                if self._cell_clock is None:
                    stat = await self.write(ledger, stat.version)
                return ledger, stat

    async def read(self) -> tuple[Ledger, Stat]:
        """Return the ledger.

        Raises:
            NoNode: the znode has expired.
            ValueError: it is not a rate limit.
        """
        data, stat = await self._cell.get(self._path)
        ledger = Ledger.decode(data)
        self._identify(stat)
        return ledger, stat

    async def _create(self, ledger: Ledger) -> None:
        sent_at = self._now()
        clocks = partial(_lower_bounds, self._cell, self._commons)
        try:
            async with asyncio.timeout(ANSWER_S):
                stat = await self._commons.expiry.create(self._cell, self._path, ledger, clocks)
        except NodeExists:
            return
        except TimeoutError:
            raise Unavailable(f"Rate limit {self._path}: the cell did not create its znode in time.") from None
        except QuotaExceeded as full:
            full.passes = False  # the cell answers, and without the znode no copy ever gets a share
            raise
        self._hear_clock(stat, sent_at)

    async def write(self, ledger: Ledger, version: int) -> Stat:
        """Replace the ledger that was read last, and make sure that the znode does not expire too early.

        Raises:
            BadVersion: another copy was faster.
        """
        sent_at = self._now()
        if ledger.lifetime > ledger.ttl and sent_at + ANSWER_S + ledger.lifetime > self._kept_until:
            try:
                async with asyncio.timeout(ANSWER_S):
                    kept_s = await self._commons.expiry.extend(self._cell, self._path, ledger.lifetime)
            except TimeoutError:
                raise Unavailable(
                    f"Rate limit {self._path}: the cell did not extend the lifetime of its znode in time."
                ) from None
            self._kept_until = sent_at + kept_s
        stat = await self._cell.set(self._path, ledger.encode(), version=version, timeout=ANSWER_S)
        self._hear_clock(stat, sent_at)
        self.written_version = stat.version
        self.has_overwritten = stat.czxid != self._czxid
        return stat

    def _identify(self, stat: Stat) -> None:
        """Notice that the znode has expired and was created again."""
        if stat.czxid != self._czxid:
            self._czxid, self._kept_until = stat.czxid, -math.inf
            self._on_new_znode()

    # -- clocks ---------------------------------------------------------------------------------------------

    @property
    def knows_clock(self) -> bool:
        """Whether `clocks` may be called. It may after `read_or_create`."""
        return self._cell_clock is not None

    def clocks(self, wall_ms: int) -> tuple[Mark, Mark]:
        """Return this process's wall clock together with the cell's, as a lower and as an upper bound."""
        assert self._cell_clock is not None
        own, now = wall_ms / 1_000, self._now()
        late, early = self._cell_clock
        return Mark(own, now + late), Mark(own, now + early)

    def _hear_clock(self, stat: Stat, sent_at: float) -> None:
        """Learn the cell's clock from the answer to a write."""
        written_at = stat.mtime / 1_000
        self._cell_clock = written_at - self._now(), written_at + 0.001 - sent_at  # `mtime` is rounded down
        self._commons.cell_clock, self._commons.clock_read_at = self._cell_clock, self._now()

    def _now(self) -> float:
        return self._cell.now() / SECOND


def _full_ledger(rate: float, burst: float) -> Ledger:
    ledger = Ledger(rate, burst, free=burst)
    return replace(ledger, ttl=ledger.lifetime)


def _lower_bounds(cell: Client, commons: Commons) -> Mark:
    """Return lower bounds of this client's and the cell's wall clock."""
    ahead = commons.cell_clock[0] if commons.cell_clock else -math.inf
    return Mark(clock_here().wall_ms() / 1_000, cell.now() / SECOND + ahead)
