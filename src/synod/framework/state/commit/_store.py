"""The interface between a request's state and the place where it is kept. A store deals only in encoded bytes."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from synod.formats.state import RequestId, StoredCall
from synod.framework.runs import Run

from ._calls import CallTable, Delivery
lazy from ._entry import StoredEntry

RESPONSE_KEPT_S: Final = 600.0
"""How long the response to a request with an `Idempotency-Key` is kept. A later retry is applied again."""


def kept_s_of(request: RequestId) -> float:
    """Return how long the response to a request is kept."""
    return request.retry_window_s or request.kept_s or RESPONSE_KEPT_S


class Holder(Protocol):
    """The exclusive hold that a write has on its key: a `Run`, or the lock of a `DistributedSystem`."""

    def fence(self) -> str:
        """Return the path of a znode that exists only while no other process can have held the key since this hold began.

        Raises:
            LockLost: there is no such znode any more.
        """
        ...


type Identity = RequestId | Delivery
"""Names the record that tells whether a write was already applied: its stored response, or its stored call."""


class Entry(Protocol):
    """A key as one write has loaded it.

    Attributes:
        state: the key's state at the time of loading.
        response: what an earlier attempt of the request has stored, or None.
    """

    state: bytes
    response: bytes | None

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        """Store the state and the response atomically, unless another write has changed the key. None keeps either.

        The same transaction creates `calls`.

        This may be called again after it has succeeded or raised `NotApplied`.

        Raises:
            QuotaExceeded: the store is full.
            NotApplied: nothing was saved for another reason.
            OutcomeUnknown: both were saved, or neither.
        """
        ...


@dataclass(slots=True)
class Slot:
    """The record of an `Identity`, with the value that was read (None if absent) and the version that a save expects."""

    path: str
    kept_s: float
    value: bytes | None = None
    version: Any = None


class Loan(NamedTuple):
    """A key as its owner has loaded it for a transaction. `terms` is JSON: what the store checks at the commit."""

    key: str
    state: bytes
    token: int
    terms: Any


type Borrowed = Sequence[tuple[Loan, bytes | None]]
"""The other keys of a transaction, each with its new state, or with None if it was only read."""


class EntryLoader(Protocol):
    """Loads keys for writes."""

    async def load(self, key: str, holder: Run, request: RequestId | None) -> Entry:
        """See `Store.load`."""
        ...


class Store(Protocol):
    """The states of one service or system. It belongs to the event loop that opened it."""

    @property
    def calls(self) -> CallTable:
        """The stored calls."""
        ...

    async def prepare_calls(self) -> None:
        """Do what must precede a save with calls, or raise `NotApplied`."""
        ...

    async def read_many(self, keys: list[str]) -> list[tuple[str, bytes]]:
        """Like `read`, return those of some distinct keys that have a state at one moment, each with that state."""
        ...

    async def read(self, key: str) -> bytes:
        """Return the state of a key. The result includes every write that was acknowledged before this call.

        Raises:
            NotApplied: the store did not respond.
        """
        ...

    async def load(self, key: str, holder: Holder, request: RequestId | None) -> StoredEntry:
        """Load a key for a write.

        Raises:
            NotApplied: the store did not respond.
        """
        ...

    async def load_for_call(self, key: str, holder: Holder, call: Delivery) -> StoredEntry | None:
        """Load a key for a stored call, which the save then deletes. Return None if the call is gone."""
        ...

    async def lend(self, key: str, holder: Holder, token: int) -> Loan:
        """Load a key for a transaction, which another process may commit."""
        ...

    async def revoke(self, loan: Loan) -> None:
        """Make a late commit with this loan harmless. No write of the key may start until this has succeeded."""
        ...

    def keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys that start with a prefix, without reading their states. Some may be empty or expired."""
        ...

    def pages(self, prefix: str = "") -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the keys that start with a prefix, with their states, some at a time. This is not a snapshot."""
        ...

    async def close(self) -> None:
        """Release the store's connections and tasks."""
        ...
