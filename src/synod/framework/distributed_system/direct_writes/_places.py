"""The znodes that order the transactions of a flight, and keep the fencing token of each.

A flight is several transactions that are sent together (`_direct_commits`). Each has a *place*: an empty znode, whose
version it advances, and whose `mzxid` is then its token. The next transaction requires that new version, so it cannot be
applied unless its predecessor was.

Places have a time to live instead of a session, because they must still tell the outcomes after the session has expired.
Only this object changes them, so it knows their versions. If it loses track, it abandons them and creates others.
"""

import asyncio
import logging
from typing import Final

from synod.base import NoAuth, QuotaExceeded, Unimplemented
from synod.base._internal import next_version
from synod.framework.state.cell import CellStore
from synod.wire import CREATE_TTL, Check, Create

_log = logging.getLogger("synod.service")

_TTL_MS: Final = 600_000
_USE_S: Final = 300.0  # leaves a paused process the other half of the time to live to read its places


class Places:
    """The places of one system. Each is a `Check` of its path and current version."""

    def __init__(self, store: CellStore) -> None:
        self._store = store
        self._clock = asyncio.get_running_loop().time
        self._idle: list[Check] = []
        self._renew_at = 0.0
        self._can_create = False

    async def reserve(self, count: int, *, timeout_s: float) -> int:
        """Try to have this many places, and return how many there are. Raise `SynodError` if the cell is silent."""
        store = self._store
        if (now := self._clock()) >= self._renew_at:
            self._idle, self._renew_at, self._can_create = [], now + _USE_S, store.can_expire
        if self._can_create and count > len(self._idle) and store.cell.state == "connected":
            paths = [f"{store.layout.root}/place-{next(store.write_ids):016x}" for _ in range(count - len(self._idle))]
            try:
                await store.cell.multi(
                    [Create(path, flags=CREATE_TTL, ttl_ms=_TTL_MS) for path in paths], timeout=timeout_s
                )
                self._idle += [Check(path, 0) for path in paths]
            except (NoAuth, QuotaExceeded, Unimplemented) as error:
                self._can_create = False
                _log.warning("concurrent writes to one key are slower until the cell accepts new znodes: %s", error)
        return len(self._idle)

    def take(self) -> list[Check]:
        """Return all places for a flight. They are abandoned unless `give_back` follows."""
        places, self._idle = self._idle, []
        return places

    def give_back(self, places: list[Check], applied: int) -> None:
        """Keep the places of a flight whose transactions have all been answered, and whose first ones were applied."""
        self._idle = [*map(advanced, places[:applied]), *places[applied:]]


def advanced(place: Check) -> Check:
    """Return a place as its transaction leaves it."""
    return Check(place.path, next_version(place.version))
