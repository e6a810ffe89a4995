"""A key as one write has loaded it. Every save is a `Commit`, with the write's fence as a further condition.

The saved writes of a key form one sequence, in which each write has read the one before it, because the commit checks the state
that was loaded. The fence makes ownership exact as well: it is an ephemeral, sequential znode, so if it exists when the commit
is applied, no other process can have held the key since the load. A borrowed key adds its lender's fence. PostgreSQL cannot
check a fence, so ownership only keeps conflicts rare there.

A write that has lost its fence gets 503, while a request that only outlives the move of its shard keeps its key, and saves as
usual. If the outcome of a save cannot be found out, the caller gets 502.
"""

import contextlib
from collections.abc import Sequence
from typing import Final

from synod.base import NotApplied
from synod.formats.state import StoredCall
from synod.framework.runs import is_creation_key
from synod.framework.state import conflict_of, unsaved
from synod.framework.state.models import EMPTY

from ._committer import Collision, Commit, Committer, FenceLost, TableContended
from ._plan import Fence, Versioned
from ._store import Borrowed, Holder, Loan, Slot

_RETRIES_MAX: Final = 8


class StoredEntry:
    """The `Entry` that a store has loaded.

    Args:
        holder: of the key, or None if the write needs no owner.
        versioned: the key's state, or None if the key can have none.
        slot: of the request's stored response.
        delivered: the name of the stored call that the write runs. Its first save deletes the call.
    """

    __slots__ = ("_fences", "committer", "delivered", "holder", "key", "response", "slot", "state", "versioned")

    def __init__(
        self,
        committer: Committer,
        key: str,
        holder: Holder | None,
        versioned: Versioned | None,
        slot: Slot | None = None,
        delivered: Sequence[str] = (),
    ) -> None:
        self.committer, self.key, self.holder = committer, key, holder
        self.versioned, self.slot, self.delivered = versioned, slot, delivered
        self.state = EMPTY if versioned is None else versioned.state
        self.response = None if slot is None else slot.value
        self._fences: tuple[Fence, ...] = ()

    def set_fences(self, paths: Sequence[str]) -> None:
        """Let each save also depend on the znodes of other locks."""
        self._fences = tuple((path, -1) for path in paths)

    def commit_of(
        self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall], borrowed: Borrowed
    ) -> Commit:
        """Return what a save asks for. Without another key or a change, the write takes effect at its load."""
        commit = Commit({}, {}, (), (), calls, self.delivered, self.holder, fences=self._fences)
        # Only the attempts of one request use a creation's key, and its stored response keeps those apart.
        is_read = borrowed and not (is_creation_key(self.key) and self.versioned and self.versioned.state == EMPTY)
        if self.versioned is not None and (state is not None or is_read):
            commit.reads[self.key] = self.versioned
        if state is not None:
            commit.writes[self.key] = Versioned(state)
        if response is not None:
            assert self.slot is not None, "only a request with an idempotency key stores a response"
            commit.responses = ((self.slot, response),)
        for loan, new in borrowed:
            commit.reads[loan.key], fences = self.committer.backend.borrow(loan)
            commit.fences += fences
            if new is not None and not new == loan.state == EMPTY:  # deleting an absent key only reads it
                commit.writes[loan.key] = Versioned(new)
        return commit

    def note_saved(self, commit: Commit) -> None:
        """Let the next save continue from a commit that has succeeded."""
        self.versioned, self.delivered = commit.writes.get(self.key, self.versioned), ()

    async def save(
        self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = (), *, borrowed: Borrowed = ()
    ) -> None:
        """Save as `Entry.save` does. The same commit checks and changes the `borrowed` keys.

        Raises:
            Conflict: with `borrowed`, a key has changed or expired, or a loan is void.
        """
        if calls and not self.delivered:
            await self.committer.backend.admit(calls)
        commit = self.commit_of(state, response, calls, borrowed)
        try:
            await self._submit_with_retries(commit)
        except Collision as collision:
            raise (conflict_of(self.key) if borrowed else self.explained(collision)) from None
        self.note_saved(commit)

    async def _submit_with_retries(self, commit: Commit) -> None:
        """Submit again while all that was read still holds. Writes to tables can move the stamps of a held key."""
        for _ in range(_RETRIES_MAX):
            with contextlib.suppress(TableContended):
                return await self.committer.submit(commit)
        return await self.committer.submit(commit)

    async def validate(self, loans: Sequence[Loan]) -> None:
        """Raise `Conflict` unless this key and the lent keys had their loaded states at one moment. This writes nothing."""
        commit = self.commit_of(None, None, (), [(loan, None) for loan in loans])
        commit.delivered = ()
        try:
            await self.committer.submit(commit)
        except Collision:
            raise conflict_of(self.key) from None

    def explained(self, collision: Collision) -> NotApplied:
        """Return the error for a write of this key alone, whose handler does not run again."""
        if isinstance(collision, FenceLost):
            return unsaved(NotApplied, f"another process has taken over {self.key}", retry=True)
        cause = f"the state of {self.key} expired or was changed by another process while this request ran"
        return unsaved(NotApplied, cause, retry=True)
