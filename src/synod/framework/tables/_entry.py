"""The store of a service with tables. A write that holds a key saves through the commit of its `Work`, like any transaction."""

from __future__ import annotations

from collections.abc import Sequence

from synod.formats.state import RequestId, StoredCall
from synod.framework.shards import is_creation_key
from synod.framework.state import (
    EMPTY,
    Borrowed,
    Collision,
    Delivery,
    Holder,
    KeyState,
    Loan,
    Seen,
    Slot,
)

from ._engine import Engine, Writer
from ._test_clock import fixture_lifetimes
from ._work import Work


class CheckedEntry:
    """An `Entry` whose save also commits the records of `work`."""

    def __init__(self, work: Work, key: str, seen: Seen | None, slot: Slot | None, delivered: Sequence[str]) -> None:
        self.work, self.slot = work, slot
        self.state = EMPTY if seen is None else seen.state
        self.response = None if slot is None else slot.value
        self._key, self._seen, self._delivered = key, seen, delivered

    def share(self, state: KeyState) -> None:
        """Let a table use the request's own state as the record of its key."""
        if self._seen is not None:
            self.work.own = self._seen, state

    async def save(
        self,
        state: bytes | None,
        response: bytes | None,
        calls: Sequence[StoredCall] = (),
        *,
        borrowed: Borrowed = (),
    ) -> None:
        """Commit the write's own key, the borrowed keys and the records."""
        if response is None:
            await self._check_slot()
        others = self._others(state, borrowed)
        responses = [] if response is None or self.slot is None else [(self.slot, response)]
        writes = await self.work.commit(others, responses, calls, self._delivered)
        self._seen, self._delivered = writes.get(self._key, self._seen), ()
        if self._seen is not None and self.work.own is not None:
            self.work.own = self._seen, self.work.own[1]

    async def validate(self, loans: Sequence[Loan]) -> None:
        """Check what an attempt has read before it was rejected."""
        self.work.discard()
        await self._check_slot()
        await self.work.commit(self._others(None, [(loan, None) for loan in loans]))

    def _others(self, state: bytes | None, borrowed: Borrowed) -> dict[str, tuple[Seen, bytes | None]]:
        others = {loan.key: (Seen(loan.state), new) for loan, new in borrowed}
        if self._seen is not None and (state is not None or self.work.is_committed is None):
            others[self._key] = self._seen, state
        return others

    async def _check_slot(self) -> None:
        """Another attempt of the request may have committed since the load. Its changes would explain a rejection."""
        backend, slot = self.work.writer.committer.backend, self.slot
        if slot is not None and slot.version is None and await backend.has_changed([slot], ()):
            raise Collision


class CheckedStore:
    """The `EntryLoader` of an instance with tables."""

    def __init__(self, engine: Engine, writer: Writer) -> None:
        self._engine, self._writer, self.located = engine, writer, writer.located

    async def load(self, key: str, holder: Holder, request: RequestId | None) -> CheckedEntry:
        """Begin a write. Without a key and an `Idempotency-Key`, there is nothing to read."""
        slot = None if request is None else (await self.located.load(key, holder, request)).slot
        return CheckedEntry(Work(self._engine, self._writer), key, await self._own(key), slot, ())

    async def load_for_call(self, key: str, holder: Holder, call: Delivery) -> CheckedEntry | None:
        """Begin a stored call, unless it is gone."""
        if await self.located.load_for_call(key, holder, call) is None:
            return None
        return CheckedEntry(Work(self._engine, self._writer), key, await self._own(key), None, (call.name,))

    async def _own(self, key: str) -> Seen | None:
        await self.located.join()
        if fixture_lifetimes.ended:
            await fixture_lifetimes.delete_ended(self._engine)
        return None if is_creation_key(key) else (await self._writer.committer.backend.read([key], is_current=True))[0]
