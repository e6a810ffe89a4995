"""The entry that registers this process as an instance of a service.

An entry is an ephemeral znode whose name no other process uses. It can therefore be recreated in every new session without
checking who owns it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from synod.base import NodeExists, NoNode, SynodError, UserError
from synod.client import ACL, OPEN_ACL
from synod.client._internal import start_loop, waiting
from synod.framework._ephemeral_node import EphemeralNode
lazy from synod.client import Cell
lazy from synod.client._internal import State

_log = logging.getLogger("synod.shards")

REFUSED_S: Final = 1.0
"""Pause in seconds before this instance compares the settings again, while others run with different ones."""


async def _agreed() -> None:
    pass


class InstanceEntry(EphemeralNode):
    """Keeps an ephemeral znode with the name of this instance in the cell, across sessions.

    Args:
        cell: a started client.
        directory: of the entries.
        name: of this instance.
        data: the value of the entry.
        agree: called in each session but the first, before and after the entry is written. While it raises `UserError`, there
            is no entry.
        acl: of the entry.
    """

    def __init__(
        self,
        cell: Cell,
        directory: str,
        name: str,
        data: bytes,
        *,
        agree: Callable[[], Awaitable[object]] = _agreed,
        acl: Sequence[ACL] = OPEN_ACL,
    ) -> None:
        super().__init__()
        self._cell = cell
        self._path = waiting.child_of(directory, name)
        self._data = data
        self._agree = agree
        self._acl = acl
        self._session_id: int | None = None
        self._joined = asyncio.Event()
        self._logged = ""
        self._written = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Write the entry, and keep it until the client is closed."""
        self._cell.add_listener(self._heard)
        self._task = start_loop(self._cell, "the registration of an instance", self.keep)

    def change(self, data: bytes) -> None:
        """Change the value of the entry."""
        if self._data != data:
            self._data = data
            self._written.clear()
            self.invalidate()

    async def written(self) -> None:
        """Wait until the cell has the entry with its newest value."""
        await self._written.wait()

    async def joined(self) -> None:
        """Wait until the entry was written in the present session, and `agree` has returned after that."""
        while self._session_id != self._cell.session_id:
            self._joined.clear()
            await self._joined.wait()

    async def stop(self) -> None:
        """Delete the entry. Call this before the client is closed."""
        self._cell.remove_listener(self._heard)
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        if self._cell.state == "connected":  # otherwise, or after an error, the end of the session deletes it
            with contextlib.suppress(SynodError):
                await self._cell.delete(self._path)

    def _heard(self, state: State) -> None:
        if state == "connected":
            self.invalidate()

    async def reconcile(self) -> bool:
        """Write the entry. In a new session, compare the service's settings before and afterward."""
        if self._cell.state == "closed":
            return True
        session_id = self._cell.session_id
        is_back = self._session_id not in (None, session_id)
        if is_back:
            await self._agree()  # without an entry, so that it can replace settings that no instance uses
        await self._write()
        if is_back:
            await self._agree()  # from now on no other instance can replace them
        self._session_id = session_id
        self._joined.set()
        if not self.is_stale:
            self._written.set()
        return False

    async def recover(self, error: SynodError) -> None:
        """Wait before the next attempt. While the settings conflict, the instance has no entry."""
        if isinstance(error, NodeExists | NoNode):
            return  # the entry has changed between two requests
        if not isinstance(error, UserError):
            await waiting.backoff(self._cell, error)
            return
        if self._logged != str(error):
            self._logged = str(error)
            _log.warning("%s: %s; trying again", self._path, error)
        with contextlib.suppress(SynodError):
            await self._cell.delete(self._path)
        await asyncio.sleep(REFUSED_S)

    async def _write(self) -> None:
        """Create or correct the entry, unless it is there."""
        data = self._data
        try:
            present, stat = await self._cell.get(self._path, watch=self.invalidate)
        except NoNode:
            await self._cell.create(self._path, data, ephemeral=True, acl=self._acl)
            return
        if stat.ephemeral_owner != self._cell.session_id:
            change = self._cell.transaction()
            change.delete(self._path)
            change.create(self._path, data, ephemeral=True, acl=self._acl)
            await change.commit()
        elif present != data:
            await self._cell.set(self._path, data)
