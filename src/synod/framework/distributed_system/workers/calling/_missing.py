"""Notices that a caller finds no worker, or none with the operation that it asks for. `_reachability` publishes that.

Only a caller can tell an outage from a batch that has finished, and only a caller knows which operations are needed.
"""

import asyncio
from typing import Final, NamedTuple

from synod.formats.services import KEY_CHARS_MAX
from synod.formats.state import MISSING_MAX
from synod.framework.distributed_system.workers.common import Registry

_RESTART_S: Final = 15.0
"""Workers that are missing for a shorter time are probably restarting, and requests wait for them."""

_WANTED_S: Final = 60.0
"""How long an operation is reported after the last request for it. So a misspelled name is not reported forever."""


class _Wanted(NamedTuple):
    since: float
    until: float


class MissingWorkers:
    """What one caller lacks.

    Attributes:
        waiting: the path of each request that is looking for a slot. Requests edit this themselves, which costs no call.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._now = asyncio.get_running_loop().time
        self.waiting: dict[object, str | None] = {}
        self._wanted: dict[str, _Wanted] = {}  # by the operations that no worker has
        self._has_worker_at = self._now()

    def note_request(self, path: str | None) -> None:
        """Remember the operation of a request that has got no slot, if no worker has that operation."""
        name, now = (path or "")[:KEY_CHARS_MAX], self._now()
        if name in self._wanted:
            self._wanted[name] = self._wanted[name]._replace(until=now + _WANTED_S)
        elif len(self._wanted) < MISSING_MAX and not self._is_served(name):
            self._wanted[name] = _Wanted(now, now + _WANTED_S)

    def _is_served(self, operation: str) -> bool:
        return any(entry.slots_for(operation) for entry in self._registry.entries.values())

    def update(self) -> tuple[bool, tuple[str, ...]]:
        """Return whether the caller finds no worker at all, and its missing operations. Call this about once a second."""
        now = self._now()
        if self._registry.cell.state != "connected":  # after an outage of the cell, the workers need time to return
            self._has_worker_at, self._wanted = now, {}
        if self._registry.entries:
            self._has_worker_at = now
        self._wanted = {
            name: wanted for name, wanted in self._wanted.items() if now < wanted.until and not self._is_served(name)
        }
        for path in dict.fromkeys(self.waiting.values()):
            self.note_request(path)
        finds_no_worker = now - self._has_worker_at >= _RESTART_S
        missing = (name for name, wanted in self._wanted.items() if finds_no_worker or now - wanted.since >= _RESTART_S)
        return finds_no_worker, tuple(missing)
