"""One attempt of a write in a service with `atomic=True`: its commit, its rollback, or its restart.

    phase         begins when                                 a function that is called now
    ------------  ------------------------------------------  -------------------------------------------------
    open          the write has loaded its own key            joins
    sealed        the response begins                         waits for the outcome
    committed     the save has succeeded                      is a transaction of its own
    rolled back   the write fails, is rejected, or restarts   fails, so that a leftover task applies no half

A transaction stands between the request's `KeyState` and the store, as its `Entry` and `CallSender`. Start with
`KeyedAttempt.borrow`, then `KeyedAttempt.save`.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections import Counter
from collections.abc import Awaitable, Sequence
from contextvars import Token
from typing import Any, Final, NoReturn, Protocol

from synod.base import NotApplied, UserError, measure
from synod.formats.state import StoredCall
from synod.framework.keys.state import KeyState, Stage
from synod.framework.service.asgi import Send
from synod.framework.service.routes import Keyed
from synod.framework.service.transactions import Reason, Restart
from synod.framework.shards import Run, is_creation_key
from synod.framework.state import Conflict, unsaved
from synod.framework.state.commit import CALL_BYTES_MAX, CALLS_MAX, Borrowed, CallSender, Loan, StoredEntry
from synod.framework.tables import Contention, RequestTransaction, Transaction, forced_restarts

from ._borrowing import Borrower
from ._copies import Copy
from ._held_keys import HeldKeys, MustNotWait
from ._savepoint import CURRENT, Savepoint, current_savepoint

KEYS_MAX: Final = 32
CHANGED_BYTES_MAX: Final = 512 << 10
"""With the paths, the response and the calls, a commit stays below the cell's limit of 1 MB."""

CONFLICTS_MAX: Final = 3
"""How often a transaction restarts because it has lost a key."""

_CONFLICT_PAUSE_S: Final = 0.05
"""Gives a lost key's next owner time to appear."""

_creating: Final = threading.Lock()  # a request's threads may call functions too


class StatefulHandler(Protocol):
    """A `Handler` that loads and saves state, and can do that as a part of a transaction."""

    def __call__(self, send: Send, attempt: KeyedAttempt | None = None) -> Awaitable[None]: ...


class KeyedAttempt:
    """One attempt. Its tasks cannot reach the next attempt, which is another object. Always call `close`.

    Args:
        borrower: the local instance.
        key: the write's own key.
        keyed: the write's options.
        chain: the keys that the write's callers hold.
        is_atomic: False in a service that only has tables. Keyed functions then commit separately, and a handler runs again
            only if it has used a table.
    """

    # Most writes use no other key, and change few of these defaults.
    is_sealed = False
    restart_reason: Reason | None = None
    refusal: NotApplied | None = None
    """The latest error that kept a function from being applied. Frameworks respond to it with a bare 500."""
    is_joined = False
    """Whether the handler has asked for another key."""
    run: Run
    state: bytes
    response: bytes | None
    transaction: Transaction | None = None
    """In a service with tables, the records. Its commit also saves the keys."""
    _contention: Contention | None = None
    _entry: StoredEntry | Stage | RequestTransaction
    _key_state: KeyState | None = None
    _root: Savepoint | None = None
    _keys: HeldKeys | None = None
    restarts: tuple[Reason, ...] = ()
    _copies: tuple[Copy, ...] = ()
    _has_looked = False
    _function_errors: tuple[Exception, ...] = ()
    _is_committed: bool | None = None
    _may_have_saved = False
    _is_settled = True
    _is_over_limit = False
    _ended: asyncio.Event | None = None

    def __init__(self, borrower: Borrower, key: str, keyed: Keyed, chain: tuple[str, ...], *, is_atomic: bool) -> None:
        self.is_atomic = is_atomic
        self.loop, self.table = borrower.loop, borrower.table
        self._borrower = borrower
        self._key = key
        self._keyed = keyed
        self._chain = chain

    def begin(
        self,
        run: Run,
        entry: StoredEntry | Stage | RequestTransaction,
        outbox: CallSender,
        *,
        is_delivery: bool = False,
    ) -> None:
        """Take the place of the entry that the write has loaded."""
        self.run, self.state, self.response = run, entry.state, entry.response
        self._entry, self._outbox, self._is_delivery = entry, outbox, is_delivery
        if type(entry) is RequestTransaction:
            self.transaction = entry.transaction
            self._contention = entry.transaction.contention = self._contention or entry.transaction.contention

    def enter(self, state: KeyState) -> Token[KeyedAttempt | Savepoint | None]:
        """Let the functions that this context awaits join, until the token is reset. `state` is the write's own."""
        self._key_state = state
        if type(self._entry) is RequestTransaction:
            self._entry.share(state.copy)
            self._entry.transaction.other_changes = self._changes_of_keys
        return CURRENT.set(self)

    def _changes_of_keys(self) -> object:
        savepoint = current_savepoint(self.run.service) or self.savepoint()
        return savepoint.changes, {key: state.copy.encoded() for key, state in savepoint.states.items()}

    # -- other keys -----------------------------------------------------------------------------------

    def savepoint(self) -> Savepoint:
        """Return the savepoint of the handler."""
        with _creating:
            root, state = self._root, self._key_state
            if state is None:
                return Savepoint(self, self.run, {}, {})
            if root is None:
                self._borrowing, self._call_counts = asyncio.Lock(), Counter[tuple[str, str]]()
                root = self._root = Savepoint(self, self.run, {self._key: state}, {})
            return root

    async def borrow(self, key: str, keyed: Keyed) -> Loan:
        """Hold a key until the commit, or raise `NotApplied` or `Restart`."""
        async with self._borrowing:  # a function that has raised may have left a task behind
            self.check_open()
            keys = self._keys = self._keys or self._new_keys({})
            if key in keys.used:
                return keys.used[key]
            self.is_joined = True
            if len(keys.used) + (not is_creation_key(self._key)) >= KEYS_MAX:
                self._is_over_limit = True
                self.refuse(_too_many_keys())
            try:
                if isinstance(self._entry, Stage):
                    await self.run.confirm()
                    self._entry = await self._entry.detached()
                    self.check_open()
                loan = await keys.use(key, keyed, may_restart=self._may_restart)
            except MustNotWait:
                self.check_open()
                self._restart("contention")
            except NotApplied as error:
                self.check_open()
                self.refuse(error)
            self.check_open()
            return loan

    def _new_keys(self, known: dict[str, Keyed]) -> HeldKeys:
        return HeldKeys(self._borrower, self._key, self._chain, self._keyed.run_s, known)

    def note_copy(self, key: str, value: object) -> None:
        """Remember a result of `state_of`, to warn if the handler changes it."""
        self._copies += (Copy(key, value),)

    def note_read(self) -> None:
        """Remember that the handler has read state in another way than by `synod.state` or a function."""
        self._has_looked = True

    @property
    def has_read(self) -> bool:
        """Whether the handler has read state, or has awaited a function, which may have. See also `WorkingCopy.is_used`."""
        return self.is_joined or self._has_looked or bool(self.run.calls) or self.must_commit

    def note_function_error(self, error: Exception) -> None:
        """Remember an exception for which a function's changes were discarded."""
        self._function_errors += (error,)

    def has_function_raised(self, error: BaseException) -> bool:
        """Return whether an exception has come out of a function."""
        return any(error is raised for raised in self._function_errors)

    def idempotency_key_for(self, function: str, key: str) -> str | None:
        """Return `Run.idempotency_key` for the next call of a function. It is the same in every attempt."""
        run = self.run
        if run.idempotency_key is None:
            return None
        self._call_counts[function, key] += 1
        parts = run.service, run.key, run.idempotency_key, function, key, self._call_counts[function, key]
        return f"synod-call-{hashlib.blake2b(ascii(parts).encode(), digest_size=16).hexdigest()}"

    def refuse(self, error: NotApplied) -> NoReturn:
        """Raise an error that becomes the response, unless the handler catches it."""
        self.refusal = error
        raise error

    def check_open(self) -> None:
        """Raise an error if nothing can join any more."""
        if self.restart_reason is not None:
            raise Restart
        if self.is_sealed:
            raise NotApplied(
                f"the request for {self._key} has failed or was rejected, so its tasks cannot change state any more. "
                "To keep a change, await synod.current_run().save() before the response."
            )

    async def committed(self) -> None:
        """Wait for the outcome of a sealed transaction, and raise an error unless it has committed."""
        if self._is_committed is None:
            self._ended = self._ended or asyncio.Event()
            await self._ended.wait()
        if not self._is_committed:
            self.check_open()

    # -- restarts -------------------------------------------------------------------------------------

    @property
    def has_effects(self) -> bool:
        """Whether this attempt may have done something that a rollback does not undo."""
        return self._may_have_saved or self.run.has_effects or self.run.has_sent_write

    @property
    def _may_restart(self) -> bool:
        is_replacing = self._keyed.busy == "replace"  # a second attempt would cancel a newer request
        return self.is_repeatable and not self.has_effects and not is_replacing and len(self.restarts) < KEYS_MAX

    @property
    def is_repeatable(self) -> bool:
        """Whether the handler was written as a transaction."""
        return self.is_atomic or (self.transaction is not None and self.transaction.is_joined)

    def _restart(self, reason: Reason) -> NoReturn:
        self.restart_reason = reason
        self.close()
        raise Restart

    def _restart_for_test(self) -> None:
        uses_state = self.is_joined or self.must_commit or not is_creation_key(self._key)
        if uses_state and "test" not in self.restarts and self._is_committed is None and self._may_restart:
            self._restart("test")

    async def next_attempt(self) -> KeyedAttempt:
        """Return the attempt after a restart, with the keys that precede its own."""
        assert self.restart_reason is not None
        measure("transaction.restarts", service=self.run.service, reason=self.restart_reason)
        later = KeyedAttempt(self._borrower, self._key, self._keyed, self._chain, is_atomic=self.is_atomic)
        later.restarts = (*self.restarts, self.restart_reason)
        later._keys = self._new_keys({**self._keys.known} if self._keys else {})
        if self._contention is not None:
            later._contention = self._contention
            await self._contention.before_attempt()
        elif self.restart_reason == "conflict":
            await asyncio.sleep(_CONFLICT_PAUSE_S * later.restarts.count("conflict"))
        try:
            await later._keys.take_known(is_own_key_held=False)
        except BaseException:
            later.close()
            raise
        return later

    async def take_higher_keys(self) -> None:
        """Borrow the other keys of the earlier attempts, now that the write holds its own."""
        if self._keys is not None:
            await self._keys.take_known(is_own_key_held=True)

    # -- the commit -----------------------------------------------------------------------------------

    @property
    def has_changes(self) -> bool:
        """Whether a function has changed or sent something that is not saved."""
        has_records = self.transaction is not None and self.transaction.has_changes
        return has_records or (self._root is not None and bool(self._root.changes or self._root.calls))

    @property
    def must_commit(self) -> bool:
        """Whether there are loans or records to check, even if the write has nothing of its own to save."""
        return (self._keys is not None and bool(self._keys.used)) or (
            self.transaction is not None and self.transaction.is_used
        )

    async def seal(self) -> None:
        """Prepare the commit of a successful response: wait for the functions that have begun, and admit no others."""
        if self._root is not None:
            async with self._root.lock:
                pass
        if self.transaction is not None:
            await self.transaction.seal()
        self.check_open()
        if forced_restarts:
            self._restart_for_test()
        self.is_sealed = True
        for copy in self._copies:
            copy.warn_if_changed(self.run.service)

    async def reject(self) -> None:
        """Roll back for an error response. The response depends on what the handler has read, so check the loans."""
        self.check_open()
        await self.roll_back()

    async def roll_back(self) -> None:
        """Do what `reject` does, also after a commit has been refused. An attempt that has ended stays as it is."""
        self.is_sealed = True
        if self._is_committed is None and self.must_commit and self._is_settled:
            loans = [loan for _, loan in sorted(self._keys.used.items())] if self._keys else []
            assert not isinstance(self._entry, Stage)
            await self._settle(self._entry.validate(loans), may_save=False)
        self.close()

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        """Commit the write's own changes with those of its functions, and give the borrowed keys back."""
        if forced_restarts:
            self._restart_for_test()
        if (root := self._root) is None:
            is_rolled_back = self.is_joined and not self._is_committed
            if self.restart_reason or (is_rolled_back and (state is not None or calls)):
                self.check_open()
            await self._commit(state, response, calls, ())
            return
        async with root.lock:
            if self._is_committed is False:
                self.check_open()
            used = sorted(self._keys.used.items()) if self._keys else ()
            calls = [*calls, *root.calls]
            self._check_limits(sum(map(len, root.changes.values()), len(state or b"")), calls)
            if root.calls:
                await self._outbox.prepare()
                if self._is_committed is False:  # the loans were given back meanwhile
                    self.check_open()
            await self._commit(state, response, calls, [(loan, root.changes.get(key)) for key, loan in used])
            self.release_keys()
            if root.calls:
                self._outbox.add(root.calls)
            root.changes, root.calls = {}, ()

    def _check_limits(self, changed_bytes: int, calls: Sequence[StoredCall]) -> None:
        if self._is_over_limit:  # the handler has caught that error
            raise _too_many_keys()
        if changed_bytes > CHANGED_BYTES_MAX:
            cause = f"a transaction can change {CHANGED_BYTES_MAX:,} bytes of state, and this one has {changed_bytes:,}"
            raise unsaved(UserError, cause, "Change fewer keys, and use send() for the rest.")
        size = sum([len(call.value) for call in calls])
        if len(calls) > CALLS_MAX or size > CALL_BYTES_MAX:
            cause = (
                f"a transaction can send {CALLS_MAX} calls with {CALL_BYTES_MAX:,} bytes in all, and this one has "
                f"{len(calls)} with {size:,} bytes"
            )
            raise unsaved(UserError, cause, "Pass IDs instead of large values, or send one call that sends the rest.")

    def _commit(
        self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall], borrowed: Borrowed
    ) -> Awaitable[None]:
        if isinstance(entry := self._entry, Stage):
            return self._settle(entry.save(state, response, calls))
        return self._settle(entry.save(state, response, calls, borrowed=borrowed))

    async def _settle(self, saving: Awaitable[None], *, may_save: bool = True) -> None:
        had_saved = self._may_have_saved
        self._may_have_saved, self._is_settled = True, False  # both remain after a cancellation or an unknown outcome
        try:
            await saving
        except Exception as error:
            if isinstance(error, NotApplied) or (self.transaction is not None and not self.transaction.has_submitted):
                self._may_have_saved, self._is_settled = had_saved, True
            if isinstance(error, Conflict) and self._is_curable and self._may_restart:
                self._restart("conflict")
            raise
        self._may_have_saved, self._is_settled = had_saved or may_save, True

    @property
    def _is_curable(self) -> bool:
        """With tables, `Contention` counts the losses, and another attempt may store its response before a rejection does."""
        if self.transaction is not None:
            return not self._is_committed
        return self._is_committed is None and self.restarts.count("conflict") < CONFLICTS_MAX

    def release_keys(self) -> None:
        """Give the borrowed keys back, and forget them."""
        if self._keys is not None:
            self._keys.release(is_settled=self._is_settled)
            self._keys = None

    def close(self, *, is_committed: bool = False) -> None:
        """End the attempt, unless it has ended."""
        if self._is_committed is None:
            self.is_sealed, self._is_committed = True, is_committed
            with _creating:
                self._key_state = self._root = None  # they refer to this object
            self._function_errors = ()  # and so do their tracebacks
            if self._keys is not None:
                self._keys.release(is_settled=self._is_settled)
            if self.transaction is not None:
                self.transaction.close(is_committed=is_committed)
            if self._contention is not None and self.restart_reason is None:
                self._contention.close()
            if self._ended is not None:
                self._ended.set()

    # -- sending --------------------------------------------------------------------------------------

    def new_call(self, key: str, delay_s: float, to: str, arguments: dict[str, Any]) -> StoredCall:  # noqa: ARG002 -- of `CallSender`
        """File a call under the write's own key, because the owner of that key learns of the commit."""
        return self._outbox.new_call(self._key, delay_s, to, arguments)

    async def prepare(self) -> None:
        """Make the store ready for calls."""
        await self._outbox.prepare()

    def add(self, calls: Sequence[StoredCall]) -> None:
        """Schedule calls that have been saved. A pipeline does that itself, after its commit."""
        if not isinstance(self._entry, Stage):
            self._outbox.add(calls)


def _too_many_keys() -> UserError:
    advice = "Use send() for further changes. To read many keys, use a GET route, or state_of with hold=False."
    return unsaved(UserError, f"a transaction can use {KEYS_MAX} keys", advice)
