"""Replaces the secret of an instance's internal port when someone's access to the cell ends.

Whoever could read the instance's entry knows the secret: a user, or an edge site. So after each such change, the instance

1. makes a new secret, and accepts both,
2. publishes the new secret in its entry, which callers follow,
3. waits until they have seen the entry, and then rejects the old secret.

A caller that is later than that gets a refusal which says that its request was not applied, and so it can retry.

The port of a `DistributedSystem`'s worker keeps its secret. That secret alone runs no handler: each claim needs the znode of a
live session as well.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from synod.base import SynodError
from synod.client._internal import access_version, has_logins
lazy from synod.client import Cell

lazy from ._internal_port import InternalPort

POLL_S: Final = 1.0
"""Time between two checks. Each is one small read, in place of which an idle client would send pings."""

OVERLAP_S: Final = 5.0
"""How long both secrets are valid. A watch takes milliseconds, but a caller may have to move to another replica first."""


class SecretRenewal:
    """Await `prepare` before the port's first secret is published, and run `run` in the background afterward.

    Args:
        publish: writes a secret into the instance's entry, and waits until the cell has it.
    """

    def __init__(self, cell: Cell, port: InternalPort, publish: Callable[[str], Awaitable[None]]) -> None:
        self._cell, self._port, self._publish = cell, port, publish
        self._version: int | None = None  # from before the newest secret was published

    async def prepare(self) -> None:
        """Note who has access now. If the cell does not respond, `run` begins with a renewal."""
        if has_logins(self._cell):
            self._version = await self._read_version()

    async def run(self) -> None:
        """Renew the secret after each change, until the client is closed."""
        while has_logins(self._cell) and not self._cell.is_closed:
            version = await self._read_version()
            if version not in (None, self._version):
                await self._publish(self._port.renew_secret())
                await self._wait_for_callers()
                self._port.revoke_earlier_secrets()
                self._version = version
            await asyncio.sleep(POLL_S)

    async def _read_version(self) -> int | None:
        try:
            return await access_version(self._cell)
        except SynodError:
            return None

    async def _wait_for_callers(self) -> None:
        """Wait for `OVERLAP_S`, and again after an outage of the cell, during which callers cannot read the entry."""
        while not self._cell.is_closed:
            was_connected = self._cell.state == "connected"
            await asyncio.sleep(OVERLAP_S)
            if was_connected and self._cell.state == "connected":
                return
