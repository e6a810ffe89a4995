"""Whether the state that a feed reads is still in its place.

A move or a restore deletes every key, which must not empty the consumer's copy. So a deletion is reported only if the state
is still here after the read, and no such command has started since the check before the read.
"""

import asyncio

from synod.base import UserError
from synod.client import Cell
from synod.framework.state.location import Locator, StateOptions, reader_of

from ._watchers import CHECK_S


class ReadAgain(Exception):
    """A command that has finished by now may have been replacing the state while this round read it."""


class FeedLocation:
    """The store of one feed, and its checks. Each raises `UserError` if the state is elsewhere, or a command is changing it."""

    def __init__(self, cell: Cell, options: StateOptions, name: str) -> None:
        self._cell = cell
        self._locator = Locator(cell, name)
        self._located = reader_of(options, cell, name).located
        self.store = self._located.store
        self._clock = asyncio.get_running_loop().time
        self._generation: int | None = None
        self._check_at = 0.0

    @property
    def until_check_s(self) -> float:
        """Time until `check_if_due` checks again."""
        return self._check_at - self._clock()

    async def has_state(self) -> bool:
        """Return False if the service has never started."""
        return await self._located.check()

    async def begin_scan(self) -> bool:
        """Call this before all keys are read again. It returns `has_state`."""
        self._generation = await self._read_generation()
        return await self.has_state()

    async def check_if_due(self) -> None:
        """Call this in each round. A move causes no event if the feed follows no key."""
        if self._clock() >= self._check_at:
            await self.has_state()
            self._check_at = self._clock() + CHECK_S

    async def confirm_deletions(self) -> None:
        """Call this between reading that keys are missing and reporting it. It may raise `ReadAgain`."""
        name, generation = self._locator.name, await self._read_generation()
        if not await self.has_state():
            raise UserError(
                f"the cell has no data of {name}, so the records of your copy were not reported as deleted. Check the "
                "cell, the chroot and the service's name. If the data was deleted on purpose, start with an empty copy."
            )
        if generation != self._generation:
            self._generation = generation
            raise ReadAgain

    async def _read_generation(self) -> int | None:
        """Return a number that changes whenever a command starts to replace the state: see `Locator.exclusive`."""
        stat = await self._cell.exists(self._locator.clients_path)
        return None if stat is None else stat.czxid
