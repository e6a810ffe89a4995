"""Reads a state without writing anything: no location, lifetime, table or znode. A read-only user can therefore use it.

A reader does not keep `synod state` from changing the state, as an instance does. It checks the location around each read instead.

With state in the cell, a check remains valid until a watch reports a command or a new location, or the connection ends. Both
happen before the response to any read that the command has affected, so such a read is repeated after a new check.
"""

from collections.abc import AsyncIterator, Awaitable, Callable

from synod.base import SessionExpired
from synod.client import Unavailable
from synod.client._internal import check_served, silence_of
from synod.framework.state import UNCHANGED, unsaved
from synod.framework.state.cell import REQUEST_S, CellStore
from synod.framework.state.models import EMPTY

from ._located_store import LocatedStore


class StateReader:
    """The reading half of a `Store`. The state of a service that has never started is empty.

    Args:
        located: a store that is never opened.
    """

    def __init__(self, located: LocatedStore) -> None:
        self.located = located
        self._locator = located.locator
        self.cell = self._locator.cell
        self._events = 0
        self._checked: int | None = None  # the number of events before the latest successful check

    async def read(self, key: str) -> bytes:
        """Return the current state of a key."""
        return await self._checked_read(key, lambda: self.located.store.read(key)) or EMPTY

    async def read_many(self, keys: list[str]) -> list[tuple[str, bytes]]:
        """Return those of some distinct keys that have a state at one moment, each with that state."""
        return await self._checked_read(keys[0], lambda: self.located.store.read_many(keys)) or []

    async def _checked_read[T](self, key: str, read: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of a read, or None if the service has never started. `key` is for errors."""
        if isinstance(self.located.store, CellStore):
            while (events := self._events) == self._checked or await self._check_and_watch(key):
                result = await read()
                if events == self._events:
                    return result
            return None
        if not await self.located.check():
            return None
        result = await read()
        await self.located.check()
        return result

    async def keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys without their states."""
        if await self._check_for_listing():
            async for page in self.located.store.keys(prefix):
                yield page
            await self.located.check()

    async def pages(self, prefix: str = "") -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the keys with their states."""
        if await self._check_for_listing():
            async for page in self.located.store.pages(prefix):
                yield page
            await self.located.check()

    async def close(self) -> None:
        """Close the store's connections."""
        self.cell.remove_listener(self._on_event)
        await self.located.store.close()

    async def _check_for_listing(self) -> bool:
        check_served(self.cell, f"the data of {self._locator.name}")
        return await self.located.check()

    async def _check_and_watch(self, key: str) -> bool:
        cell, events = self.cell, self._events
        check_served(cell, f"the record {key}")
        cell.remove_listener(self._on_event)
        cell.add_listener(self._on_event)
        try:
            for path in (self._locator.command_path, self._locator.path):
                await cell.exists(path, watch=self._on_event, timeout=REQUEST_S if cell.read_only else None)
            exists = await self.located.check()
        except SessionExpired:
            return await self._check_and_watch(key)  # unlike other reads, a watch ends with its session
        except Unavailable as error:
            cause = f"the record {key} could not be read, because {silence_of(cell)}"
            raise unsaved(Unavailable, cause, "Try again later.", source=error, outcome=UNCHANGED) from error
        self._checked = events if exists else None
        return exists

    def _on_event(self, _event: object) -> None:
        self._events += 1
