"""What a fence (`_fences`) knows of one acquisition of a lock, also after its release."""

import contextlib
import itertools
from collections.abc import Hashable
from typing import Any, Final, Protocol

from synod.base import LockLost, SynodError
lazy from synod.client.connection._lease import Lease
lazy from synod.client.znodes._client import Client

_kept_alive: Final[dict[Acquisition, object]] = {}


class Held(Hashable, Protocol):
    """One acquisition of a lock, as a fence sees it. Any thread may use it, except for `is_lost`."""

    @property
    def key(self) -> Any:  # noqa: ANN401 -- a path, or a key of a system
        """What names the lock in a message."""

    @property
    def is_valid(self) -> bool:
        """Whether no other client can hold the lock at this moment."""

    @property
    def is_known_lost(self) -> bool:
        """Whether the client has noticed a loss. This reads no clock, so it is cheap for thousands of locks."""

    @property
    def is_released(self) -> bool:
        """Whether the program has released it."""

    @property
    def was_released_intact(self) -> bool:
        """Whether it was still valid at its release."""

    @property
    def has_told_loss(self) -> bool:
        """Whether the program has asked for the state of the lock, and has learned of its loss."""

    def check(self) -> None:
        """Raise `LockLost` unless it is valid."""

    def fence(self) -> str:
        """Return the znode that a write must check, or raise `LockLost`."""

    async def is_lost(self, cell: Client) -> bool:
        """Ask the cell, which may know of a loss before this client does."""


class Losses:
    """Tells whether any lock of this process has been lost since an earlier moment."""

    count = 0
    """Changes with each loss, after `is_known_lost` has."""

    _numbers: Final = itertools.count(1)

    @classmethod
    def note(cls) -> None:
        """Note a loss, from any thread."""
        cls.count = next(cls._numbers)


class Acquisition:
    """Implements `Held`. It does not refer to its `Lock`, which must be collected when the program drops it."""

    __slots__ = ("_is_gone", "_lease", "has_told_loss", "is_released", "key", "was_released_intact")

    def __init__(self, lease: Lease, znode: str) -> None:
        self._lease = lease
        self.key = znode
        self.is_released = self.was_released_intact = self.has_told_loss = False
        self._is_gone = False  # the cell has said so, perhaps before the watch on the znode has fired
        lease.on_lost(Losses.note)

    @property
    def is_valid(self) -> bool:
        """See `Held.is_valid`."""
        return not self.is_released and not self._is_gone and self._lease.left > 0

    @property
    def is_known_lost(self) -> bool:
        """See `Held.is_known_lost`."""
        if self.is_released:
            return not self.was_released_intact
        return self._is_gone or self.has_told_loss or self._lease.lost.is_set()

    def error(self) -> LockLost:
        """Return the error of a write that this lock has refused."""
        return LockLost(
            f"{self._lease.what} was lost, so this write was refused. Nothing was saved. To record the failure, write "
            "after the lock's block. Without a block, write after its release."
        )

    def check(self) -> None:
        """See `Held.check`."""
        if not self.is_valid:
            raise self.error()

    def fence(self) -> str:
        """See `Held.fence`."""
        self.check()
        return self.key

    async def is_lost(self, cell: Client) -> bool:
        """See `Held.is_lost`."""
        with contextlib.suppress(SynodError):
            if await cell.exists(self.fence()) is None:
                self._is_gone = True
                Losses.note()
        return not self.is_valid

    def keep_alive(self, client: object) -> None:
        """Keep garbage collection from closing a client, until this lock is released or lost."""
        _kept_alive[self] = client
        self._lease.on_lost(lambda: _kept_alive.pop(self, None))

    def note_released(self) -> None:
        """Call this before the lease is let go."""
        self.was_released_intact = not self._is_gone and self._lease.left > 0
        self.is_released = True
        if not self.was_released_intact:
            Losses.note()
        _kept_alive.pop(self, None)
