"""One attempt of a write in a service with keys and `atomic=True` or tables: its commit, its rollback, or its restart.

An attempt stands between the request's `Saves` and the store, as their `Destination` and `CallSender`. Start with
`KeyedAttempt.borrow`, then `KeyedAttempt.save`.
"""

import asyncio
import hashlib
import threading
from collections import Counter
from collections.abc import Awaitable, Sequence
from typing import Any, Final, NoReturn

from synod.base import NotApplied, UserError
from synod.formats.state import StoredCall
from synod.framework.runs import Run, is_creation_key, run_if_any
from synod.framework.service.keys.state import Stage
from synod.framework.service.kinds import Write
from synod.framework.service.routes import Keyed
from synod.framework.service.transactions import CURRENT_ATTEMPT, Progress, Reason
from synod.framework.state import Conflict, unsaved
from synod.framework.state.commit import CALL_BYTES_MAX, CALLS_MAX, Borrowed, CallSender, Loan, StoredEntry
from synod.framework.state.saves import KeyState
from synod.framework.tables import Phase, RequestTransaction, Transaction, forced_restarts

from ._borrowing import Borrower
from ._held_keys import HeldKeys, MustNotWait
from ._savepoint import CURRENT, Savepoint

KEYS_MAX: Final = 32
CHANGED_BYTES_MAX: Final = 512 << 10
"""With the paths, the response and the calls, a commit stays below the cell's limit of 1 MB."""

CONFLICTS_MAX: Final = 3
"""How often a transaction restarts because it has lost a key."""

_CONFLICT_PAUSE_S: Final = 0.05
"""Gives a lost key's next owner time to appear."""

_creating: Final = threading.Lock()  # a request's threads may call functions too


def current_savepoint(service: str) -> Savepoint | None:
    """Return what a call of a service's function joins, or None if the calling code is not in its transaction."""
    run = run_if_any()
    if run is None or run.service != service:
        return None
    if (savepoint := CURRENT.get()) is not None and savepoint.run is run:
        return savepoint
    attempt = CURRENT_ATTEMPT.get()
    if isinstance(attempt, KeyedAttempt) and attempt.is_atomic and attempt.run is run:
        return attempt.savepoint()
    return None


class KeyedAttempt:
    """An `Attempt`, which describes the methods that have no docstring here.

    Args:
        borrower: the local instance.
        write: what this is an attempt of.
        progress: of this attempt.
        is_atomic: False in a service that has tables, but not that option. Keyed functions then commit separately, and a
            handler runs again only if it has used a table.
    """

    # Most writes use no other key, and change few of these defaults.
    is_joined = False
    """Whether the handler has asked for another key."""
    run: Run
    state: bytes
    response: bytes | None
    transaction: Transaction | None = None
    _entry: StoredEntry | Stage | RequestTransaction
    _own: KeyState | None = None
    _root: Savepoint | None = None
    _keys: HeldKeys | None = None
    _refusal: NotApplied | None = None
    _has_looked = False
    _function_errors: tuple[Exception, ...] = ()
    _is_over_limit = False
    _ended: asyncio.Event | None = None

    def __init__(self, borrower: Borrower, write: Write, progress: Progress, *, is_atomic: bool) -> None:
        self.is_atomic, self.progress = is_atomic, progress
        self.loop, self.table = borrower.loop, borrower.table
        self._borrower = borrower
        self._write, self._key, self._keyed = write, write.key, write.keyed

    def begin(self, run: Run, entry: StoredEntry | Stage | RequestTransaction, outbox: CallSender) -> None:
        """Take the place of the entry that the write has loaded."""
        self.run, self.state, self.response = run, entry.state, entry.response
        self._entry, self._outbox = entry, outbox
        if type(entry) is RequestTransaction:
            self.transaction = entry.transaction
        self.progress.begin(run, self.transaction)

    def enter(self, state: KeyState) -> None:
        """Let the functions that the handler awaits join. `state` is the write's own."""
        self._own = state
        if type(self._entry) is RequestTransaction:
            self._entry.share(state.copy)
            self._entry.transaction.other_changes = self._changes_of_keys

    def _changes_of_keys(self) -> object:
        savepoint = current_savepoint(self.run.service) or self.savepoint()
        return savepoint.changes, {key: state.copy.encoded() for key, state in savepoint.states.items()}

    # -- other keys -----------------------------------------------------------------------------------

    def savepoint(self) -> Savepoint:
        """Return the savepoint of the handler."""
        with _creating:
            root, state = self._root, self._own
            if state is None or self.progress.phase.has_ended:
                return Savepoint(self, self.run, {}, {})
            if root is None:
                self._borrowing, self._call_counts = asyncio.Lock(), Counter[tuple[str, str]]()
                root = self._root = Savepoint(self, self.run, {} if state.is_keyless else {self._key: state}, {})
            return root

    async def borrow(self, key: str, keyed: Keyed) -> Loan:
        """Hold a key until the commit, or raise `NotApplied` or `Restart`."""
        async with self._borrowing:  # a function that has raised may have left a task behind
            self.progress.check_open()
            keys = self._keys = self._keys or self._new_keys({})
            if key in keys.used:
                return keys.used[key]
            self.is_joined = True
            # The attempt fails even if this is caught, or `gather(return_exceptions=True)` would commit a part of a batch.
            if len(keys.used) + self._has_own_state() >= KEYS_MAX:
                self._is_over_limit = True
                self.refuse(_too_many_keys())
            try:
                if isinstance(self._entry, Stage):
                    await self.run.confirm()
                    self._entry = await self._entry.detached()
                    self.progress.check_open()
                loan = await keys.use(key, keyed, may_restart=self._may_restart)
            except MustNotWait:
                self.progress.check_open()
                self._restart("contention")
            except NotApplied as error:
                self.progress.check_open()
                self.refuse(error)
            self.progress.check_open()
            return loan

    def _has_own_state(self) -> bool:
        return self._write.needs_owner and not is_creation_key(self._key)

    def _new_keys(self, known: dict[str, Keyed]) -> HeldKeys:
        return HeldKeys(self._borrower, self._key, self._write.chain, self._keyed.run_s, known)

    def note_read(self) -> None:
        self._has_looked = True

    @property
    def rests_on_reads(self) -> bool:
        """A function that the handler has awaited may have read too."""
        has_read = self.is_joined or self._has_looked or bool(self.run.calls) or self.must_commit
        return self._is_repeatable and (has_read or (self._own is not None and self._own.copy.is_used))

    def note_function_error(self, error: Exception) -> None:
        """Remember an exception for which a function's changes were discarded."""
        self._function_errors += (error,)

    def has_function_raised(self, error: BaseException) -> bool:
        if self.transaction is not None and self.transaction.has_function_raised(error):
            return True
        return any(error is raised for raised in self._function_errors)

    def idempotency_key_for(self, function: str, key: str) -> str | None:
        """Return `Run.idempotency_key` for the next call of a function. It is the same in every attempt."""
        # Another system must tell two calls of one request apart, and recognize each after a restart.
        run = self.run
        if run.idempotency_key is None:
            return None
        self._call_counts[function, key] += 1
        parts = run.service, run.key, run.idempotency_key, function, key, self._call_counts[function, key]
        return f"synod-call-{hashlib.blake2b(ascii(parts).encode(), digest_size=16).hexdigest()}"

    @property
    def refusal(self) -> NotApplied | None:
        return self._refusal or (None if self.transaction is None else self.transaction.refusal)

    def refuse(self, error: NotApplied) -> NoReturn:
        """Raise an error that becomes the response, unless the handler catches it."""
        self._refusal = error
        raise error

    async def committed(self) -> None:
        """Wait for the outcome of a sealed transaction, and raise an error unless it has committed."""
        if not self.progress.phase.has_ended:
            self._ended = self._ended or asyncio.Event()
            await self._ended.wait()
        if self.progress.phase is not Phase.COMMITTED:
            self.progress.check_open()

    # -- restarts -------------------------------------------------------------------------------------

    @property
    def _may_restart(self) -> bool:
        # A route with `busy="refuse"` may restart, because it can at worst get its usual 409.
        is_replacing = self._keyed.busy == "replace"  # a second attempt would cancel a newer request
        return self._is_repeatable and not is_replacing and self.progress.may_restart

    @property
    def _is_repeatable(self) -> bool:
        """Whether the handler was written as a transaction."""
        return self.is_atomic or (self.transaction is not None and self.transaction.is_joined)

    def _restart(self, reason: Reason) -> NoReturn:
        try:
            self.progress.restart(reason)
        finally:
            self._release()

    def _restart_for_test(self) -> None:
        uses_state = self.is_joined or self.must_commit or self._has_own_state()
        if uses_state and self.progress.lacks_test_restart and self._may_restart:
            self._restart("test")

    async def next_attempt(self) -> KeyedAttempt:
        """Return the attempt after a restart, with the keys that precede its own."""
        progress = await self.progress.after_restart()
        if progress.contention is None and progress.restarts[-1] == "conflict":
            await asyncio.sleep(_CONFLICT_PAUSE_S * progress.restarts.count("conflict"))
        later = KeyedAttempt(self._borrower, self._write, progress, is_atomic=self.is_atomic)
        later._keys = self._new_keys({**self._keys.known} if self._keys else {})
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
        has_records = self.transaction is not None and self.transaction.has_changes
        return has_records or (self._root is not None and bool(self._root.changes or self._root.calls))

    @property
    def must_commit(self) -> bool:
        """Whether there are loans or records to check, even if the write has nothing of its own to save."""
        return (self._keys is not None and bool(self._keys.used)) or (
            self.transaction is not None and self.transaction.is_used
        )

    async def seal(self) -> None:
        if self._root is not None:
            async with self._root.lock:
                pass
        if self.transaction is not None:
            await self.transaction.seal()
        self.progress.check_open()
        if forced_restarts:
            self._restart_for_test()
        self.progress.seal()

    async def before_partial_save(self) -> None:
        if self.is_joined and self.progress.phase is not Phase.OPEN:
            await self.committed()

    async def roll_back(self) -> None:
        """An error response depends on what the handler has read, so check the loans."""
        # Any status can rest on an outdated read. Only a stored call needs no check, because it is retried anyway.
        self.progress.seal()
        if not self.progress.phase.has_ended and self.must_commit and self.progress.is_settled:
            loans = [loan for _, loan in sorted(self._keys.used.items())] if self._keys else []
            assert not isinstance(self._entry, Stage)
            await self._settle(self._entry.validate(loans), may_save=False)
        self.close()

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        """Commit the write's own changes with those of its functions, and give the borrowed keys back."""
        if forced_restarts:
            self._restart_for_test()
        if (root := self._root) is None:
            is_rolled_back = self.is_joined and self.progress.phase is not Phase.COMMITTED
            if self.progress.restart_reason or (is_rolled_back and (state is not None or calls)):
                self.progress.check_open()
            await self._commit(state, response, calls, ())
            return
        async with root.lock:
            if self.progress.phase is Phase.ROLLED_BACK:
                self.progress.check_open()
            used = sorted(self._keys.used.items()) if self._keys else ()
            calls = [*calls, *root.calls]
            self._check_limits(sum(map(len, root.changes.values()), len(state or b"")), calls)
            if root.calls:
                await self._outbox.prepare()
                if self.progress.phase is Phase.ROLLED_BACK:  # the loans were given back meanwhile
                    self.progress.check_open()
            await self._commit(state, response, calls, [(loan, root.changes.get(key)) for key, loan in used])
            self._forget_keys()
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
        try:
            await self.progress.follow(saving, may_save=may_save)
        except Conflict:
            if self._is_curable and self._may_restart:
                self._restart("conflict")
            raise

    @property
    def _is_curable(self) -> bool:
        """With tables, `Contention` counts the losses, and another attempt may store its response before a rejection does."""
        phase = self.progress.phase
        if self.transaction is not None:
            return phase is not Phase.COMMITTED
        return not phase.has_ended and self.progress.restarts.count("conflict") < CONFLICTS_MAX

    # -- the end --------------------------------------------------------------------------------------

    def close(self, *, is_committed: bool = False) -> None:
        if not self.progress.phase.has_ended:
            self.progress.end(is_committed=is_committed)
            self._release()

    def _release(self) -> None:
        """Let go of everything that an attempt has held until its end."""
        with _creating:
            self._root = None  # it refers to this object
        self._function_errors = ()  # and so do their tracebacks
        if self._keys is not None:
            self._keys.release(is_settled=self.progress.is_settled)
        if self._ended is not None:
            self._ended.set()

    def _forget_keys(self) -> None:
        """Give the borrowed keys back, and forget them."""
        if self._keys is not None:
            self._keys.release(is_settled=self.progress.is_settled)
            self._keys = None

    def before_forward(self) -> None:
        self._forget_keys()  # the new owner would wait for the keys that a restart has borrowed here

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
