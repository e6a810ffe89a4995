"""Reads a state without writing anything: no location, lifetime, table or znode. A read-only user can therefore use it.

A reader does not keep `synod state` from changing the state, as an instance does. It checks the location around each read instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from ._location import LocatedStore
from ._store import EMPTY


class StateReader:
    """The reading half of a `Store`. The state of a service that has never started is empty.

    Args:
        located: a store that is never opened.
    """

    def __init__(self, located: LocatedStore) -> None:
        self.located = located

    async def read(self, key: str) -> bytes:
        """Return the current state of a key."""
        if not await self.located.check():
            return EMPTY
        state = await self.located.store.read(key)
        await self.located.check()
        return state

    async def keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys without their states."""
        if await self.located.check():
            async for page in self.located.store.keys(prefix):
                yield page
            await self.located.check()

    async def pages(self, prefix: str = "") -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the keys with their states."""
        if await self.located.check():
            async for page in self.located.store.pages(prefix):
                yield page
            await self.located.check()

    async def close(self) -> None:
        """Close the store's connections."""
        await self.located.store.close()
