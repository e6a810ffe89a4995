"""The store of a service with tables. A write that holds a key saves through the commit of its `Transaction`, like any transaction."""

from collections.abc import Sequence

from synod.formats.state import RequestId, StoredCall
from synod.framework.runs import Run, is_creation_key
from synod.framework.state.commit import Borrowed, Collision, Commit, Delivery, Loan, StoredEntry
from synod.framework.state.models import WorkingCopy

from ._engine import CommitContext, Engine
from ._test_clock import fixture_lifetimes
from ._transaction import Transaction


class RequestTransaction:
    """An `Entry` whose save also commits the records of `transaction`."""

    def __init__(self, transaction: Transaction, entry: StoredEntry) -> None:
        self.transaction, self._entry, self.state, self.response = transaction, entry, entry.state, entry.response

    def share(self, state: WorkingCopy) -> None:
        """Let a table use the request's own state as the record of its key."""
        if self._entry.versioned is not None:
            self.transaction.own = self._entry.versioned, state

    async def save(
        self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = (), *, borrowed: Borrowed = ()
    ) -> None:
        """Commit the write's own key, the borrowed keys and the records."""
        if response is None:
            await self._check_slot()
        await self.transaction.commit(commit := self._commit_of(state, response, calls, borrowed))
        self._entry.note_saved(commit)
        if self.transaction.own is not None:
            self.share(self.transaction.own[1])

    async def validate(self, loans: Sequence[Loan]) -> None:
        """Check what an attempt has read before it was rejected, or has failed."""
        self.transaction.discard()
        await self._check_slot()
        commit = self._commit_of(None, None, (), [(loan, None) for loan in loans])
        commit.delivered = ()
        await self.transaction.reject(commit)

    def _commit_of(
        self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall], borrowed: Borrowed
    ) -> Commit:
        entry = self._entry
        commit = entry.commit_of(state, response, calls, borrowed)
        if entry.versioned is not None and self.transaction.is_used:
            commit.reads[entry.key] = entry.versioned
        return commit

    async def _check_slot(self) -> None:
        """Another attempt of the request may have committed since the load. Its changes would explain a rejection."""
        backend, slot = self._entry.committer.backend, self._entry.slot
        if slot is not None and slot.version is None and await backend.has_changed([slot], ()):
            raise Collision


class RequestTransactions:
    """The `EntryLoader` of an instance whose state has tables."""

    def __init__(self, engine: Engine, context: CommitContext) -> None:
        self._engine, self._context, self._located = engine, context, context.located

    async def load(self, key: str, holder: Run, request: RequestId | None) -> RequestTransaction:
        """Begin a write. Without a key and an `Idempotency-Key`, there is nothing to read."""
        if fixture_lifetimes.ended:
            await fixture_lifetimes.delete_ended(self._engine)
        if holder.token and not is_creation_key(key):  # an empty key may be that of the path `/`
            return self._checked(await self._located.load(key, holder, request))
        committer = self._context.committer
        if self._located.member is None:
            await self._located.join()
        slot = None if request is None else (await committer.backend.look_up(key, [request]))[0]
        return self._checked(StoredEntry(committer, key, holder if holder.token else None, None, slot))

    async def load_for_call(self, key: str, holder: Run, call: Delivery) -> RequestTransaction | None:
        """Begin a stored call, unless it is gone."""
        if fixture_lifetimes.ended:
            await fixture_lifetimes.delete_ended(self._engine)
        if (entry := await self._located.load_for_call(key, holder, call)) is None:
            return None
        entry.versioned = None if is_creation_key(key) else entry.versioned
        return self._checked(entry)

    def _checked(self, entry: StoredEntry) -> RequestTransaction:
        return RequestTransaction(Transaction(self._engine, self._context), entry)
