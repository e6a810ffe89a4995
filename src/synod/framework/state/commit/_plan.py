"""What a store must provide for commits, which `_committer` builds.

A *guard* is a counter that writes advance. The guard of a key's table depends only on the key's first segment, so that a process
needs no declaration to find it.
"""

import functools
import math
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from synod.formats.state import StoredCall
from synod.framework.state.models import EMPTY, decode, to_text

from ._proofs import QueryChecks, Search
from ._store import Holder, Identity, Loan, Slot

GUARDS: Final = 1024
"""The numbers of the guards are stored, so this must never change. Tables that share a guard only delay each other."""

VALUE_GUARDS: Final = range(2 * GUARDS, 2 * GUARDS + 4096)
"""The narrow guards of indexed values, which all tables share. `GUARDS + guard` is the narrow guard of a whole table."""

type Fence = tuple[str, int]
"""A znode that must exist, and its version or -1."""

type Lifetimes = Callable[[str], float | None]
"""Returns the lifetime in seconds that a write gives to a key."""


@functools.lru_cache(maxsize=256)  # a commit asks several times for each key
def guard_of(key: str) -> int:
    """Return the guard of a key, or of a key template."""
    return zlib.crc32(key[1:].partition("/")[0].encode("utf-8", "surrogatepass")) % GUARDS


def is_same_state(one: bytes, other: bytes) -> bool:
    """Compare two states. A view spells its JSON anew."""
    return one == other or (EMPTY not in (one, other) and to_text(decode(one)) == to_text(decode(other)))


class Versioned:
    """A state of a key.

    Attributes:
        version: what the store checks to know that the state is current. None if it was not read there, or is not saved yet.
        fresh_until: the event loop's time after which a commit must read the key again, because its check ignores expiry.
        ttl_s: a lifetime that an operator gives to this write, in place of the key's usual one.
    """

    __slots__ = ("fresh_until", "state", "ttl_s", "version")

    def __init__(
        self,
        state: bytes,
        version: Any = None,  # noqa: ANN401 -- each store has its own
        fresh_until: float = math.inf,
        *,
        ttl_s: float | None = None,
    ) -> None:
        self.state, self.version, self.fresh_until = state, version, fresh_until
        self.ttl_s = ttl_s


class Plan(NamedTuple):
    """One atomic write.

    Attributes:
        base: the keys that must be unchanged.
        writes: the new states of some of them.
        searches: the queries whose results must be unchanged.
        responses: to store, in slots that must be unchanged.
        calls: to store.
        delivered: the names of the calls to delete, which must all exist.
        fences: by which the commits hold their keys.
        on_sent: the cell's backend calls these whenever the write is on its connection, so that later requests follow it.
        released: the paths of the fences to delete.
    """

    base: dict[str, Versioned]
    writes: dict[str, Versioned]
    searches: list[Search]
    responses: list[tuple[Slot, bytes]]
    calls: list[StoredCall]
    delivered: list[str]
    fences: set[Fence]
    on_sent: Sequence[Callable[[], None]] = ()
    released: Sequence[str] = ()


class Backend(Protocol):
    """A store, as a `Committer` uses it. Each method raises `NotApplied` if the store does not respond."""

    @property
    def queries(self) -> QueryChecks:
        """Vouches for the queries of transactions."""

    async def read(self, keys: Sequence[str], *, is_current: bool = False) -> list[Versioned]:
        """Read keys. With `is_current`, versions that equal those of earlier reads prove that all held at one moment."""
        ...

    async def presume_absent(self, key: str) -> Versioned:
        """Return the absence of a key without reading it. A commit checks it like any other state."""
        ...

    async def load(self, key: str, identity: Identity | None) -> tuple[Versioned, Slot | None]:
        """Read the current state of a key, and then the record of a write to it."""
        ...

    async def look_up(self, key: str, identities: Sequence[Identity]) -> list[Slot]:
        """Read the records of several writes to a key."""
        ...

    async def lend(self, key: str, holder: Holder, token: int) -> Loan:
        """See `Store.lend`."""
        ...

    async def revoke(self, loan: Loan) -> None:
        """See `Store.revoke`."""
        ...

    def borrow(self, loan: Loan) -> tuple[Versioned, tuple[Fence, ...]]:
        """Return the conditions of a commit that uses a loan."""
        ...

    async def admit(self, calls: Sequence[StoredCall]) -> None:
        """Raise `QuotaExceeded` if a request may not send these calls. Stored calls may fill the whole quota."""
        ...

    async def lost_fences(self, fences: Collection[Fence]) -> set[Fence]:
        """Return those of the fences that do not hold. Raise `Conflict` if fences no longer protect their keys."""
        ...

    async def has_changed(self, slots: Sequence[Slot], delivered: Sequence[str]) -> bool:
        """Return whether one of these slots has another version, or one of these calls is gone."""
        ...

    async def write(self, plan: Plan) -> None:
        """Apply a plan, and advance the guards of its writes. Update the versions of its writes and its slots.

        Raises:
            Conflict: a condition does not hold. `QueriesChanged` names the queries.
            NotApplied: nothing was saved for another reason.
            Unconfirmed: the store did not confirm the write.
        """
        ...

    async def repair(self) -> None:
        """Create what an operator may have deleted, after a conflict without a visible cause."""
        ...


async def are_unchanged(backend: Backend, reads: Mapping[str, Versioned]) -> bool:
    """Read keys again, and return whether all have the same versions. Then their states all held at one moment."""
    before = [versioned.version for versioned in reads.values()]
    return not reads or before == [versioned.version for versioned in await backend.read([*reads], is_current=True)]
