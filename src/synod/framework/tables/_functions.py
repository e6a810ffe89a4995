"""Runs a function as a transaction, in the calling task or thread, or as a part of its caller's transaction."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, TypeVar

from synod.base import UserError, measure
from synod.framework._loops import on_loop, refuse_event_loop, running_loop, wait_on
from synod.framework.state import cause_of, unsaved
from synod.framework.state.commit import Collision

from ._catalog import Catalog
from ._engine import Engine
from ._given_records import DoubtfulChange
from ._phase import Phase
from ._read_session import ReadSession
from ._transaction import ENDINGS, Mark, Nesting, Transaction
from .contention import Contention
from .snapshots import Arguments

T = TypeVar("T")

_log = logging.getLogger("synod.state")

_NO_KEYWORDS: Final[Mapping[str, object]] = {}

forced_restarts: Final[set[object]] = set()
"""The test fixtures that currently want every transaction of this process to restart once."""


class _Outermost:
    """The attempts of a function that no transaction has called. Its coroutines run on the engine's event loop."""

    _transaction: Transaction | None = None
    _has_doubted = False

    def __init__(self, engine: Engine, caller: Nesting | ReadSession | None, arguments: Arguments) -> None:
        self.loop, self._engine, self._caller, self._arguments = engine.loop, engine, caller, arguments
        self._contention: Contention | None = None
        self._must_restart = bool(forced_restarts)
        arguments.observe(self._is_inside)

    def _is_inside(self) -> bool:
        place = self._engine.catalog.current.get()
        return isinstance(place, Nesting) and place.transaction is self._transaction

    async def begin(self) -> Nesting:
        if isinstance(self._caller, Nesting):
            await self._caller.transaction.committed()
        context = await self._engine.context()
        self._contention = self._contention or Contention(context.popularity)
        await self._contention.before_attempt()
        self._transaction = Transaction(self._engine, context, self._contention)
        if records := self._arguments.records:
            self._transaction.give(self._arguments.function, records, loaded=[*filter(self._is_loaded, records)])
        return self._transaction.root

    def _is_loaded(self, record: object) -> bool:
        watches, original = self._engine.catalog.watches, self._arguments.original(record)
        if not (watches.is_loaded(original) or (isinstance(self._caller, ReadSession) and self._caller.has(original))):
            return False
        watches.note_loaded(record)  # for `put`
        return True

    def call(self, function: Callable[..., T]) -> T:
        return function(*self._arguments.args, **self._arguments.kwargs)

    async def end(self, error: BaseException | None) -> bool:
        """Return False if the function must run again. An exception may come from states that never existed together."""
        transaction, reason = self._transaction, "conflict"
        assert transaction is not None
        has_raised = error is not None
        try:
            await transaction.seal()
            self._arguments.check_own_changes()
            if self._restarts_for_test():
                reason = "test"
            else:
                await _commit(transaction, has_raised=has_raised)
                transaction.close(
                    is_committed=not has_raised, outer=self._caller if isinstance(self._caller, ReadSession) else None
                )
                self._arguments.finish()
                return True
        except Collision:
            pass
        except DoubtfulChange:
            if self._has_doubted or self._arguments.is_read_once:
                raise
            self._has_doubted = True  # the next attempt gets a private copy
        self._prepare_restart(transaction)
        transaction.close()
        measure("transaction.restarts", service=self._engine.catalog.service, reason=reason)
        return False

    def _prepare_restart(self, transaction: Transaction) -> None:
        """What the attempt was going to save is its own. Other lists and dicts may have been changed by other code."""
        taken: Collection[int] = ()
        if (given := transaction.given) is not None:
            taken = transaction.contents().objects
            given.restore(doubtful=self._arguments.collections().difference(taken))
            if given.is_contested:
                raise self._arguments.refusal(
                    "both it and other code have assigned the same field of a record among its arguments",
                    "Pass the record's ID, or a copy of the record.",
                )
        self._arguments.prepare_restart(taken)

    def _restarts_for_test(self) -> bool:
        must_restart, self._must_restart = self._must_restart, False
        try:
            if must_restart:
                self._arguments.check_rehearsal()
        except UserError as obstacle:
            _log.warning("%s: %s", self._engine.catalog.service, cause_of(obstacle))
            return False
        return must_restart

    def close(self) -> None:
        self._arguments.close()
        if self._transaction is not None:
            self._transaction.close()
        if self._contention is not None:
            self._contention.close()


async def _commit(transaction: Transaction, *, has_raised: bool) -> None:
    if has_raised:
        await transaction.reject()
        return
    try:
        await transaction.commit()
    except Exception as error:
        if transaction.may_rest_on_reads(error):
            await transaction.reject()
        raise


class _Joined:
    """A function inside a transaction. If it raises, its changes are undone, or else the transaction fails."""

    _mark: Mark | None = None
    _settled: Sequence[object] = ()
    """The loaded records among its arguments that the caller has not changed."""

    def __init__(self, caller: Nesting, name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        self.loop, self._caller, self._transaction, self._name = (
            caller.transaction.engine.loop,
            caller,
            caller.transaction,
            name,
        )
        self._level = Nesting(caller.transaction)
        self._args, self._kwargs = args, kwargs
        self._has_lock = False
        catalog = caller.transaction.engine.catalog
        self._records = [value for value in (*args, *kwargs.values()) if type(value) in catalog.classes]

    async def begin(self) -> Nesting:
        self._has_lock = await self._caller.lock.acquire()
        await self._transaction.yield_now_and_then()
        self._transaction.engine.catalog.follow_assignments()
        self._transaction.check_open()
        self._transaction.is_joined = True
        self._caller.inner = self._level  # first, because a thread may assign a field during the mark
        self._others, self._mark = self._other_changes(), self._transaction.mark()
        if loaded := [*filter(self._transaction.engine.catalog.watches.is_loaded, self._records)]:
            self._transaction.give(self._name, loaded, loaded=loaded)
        if (given := self._transaction.given) is not None:
            self._settled = [*filter(given.is_settled, self._records)]
        return self._level

    def call(self, function: Callable[..., T]) -> T:
        return function(*self._args, **self._kwargs)

    def _other_changes(self) -> object:
        return self._transaction.other_changes and self._transaction.other_changes()

    async def end(self, error: BaseException | None) -> bool:
        async with self._level.lock:
            if error is None:
                self._mark = None
            else:
                self._transaction.note_function_raised(error)
        self.close()
        return True

    def close(self) -> None:
        mark, self._mark, transaction = self._mark, None, self._transaction
        if mark is not None and transaction.phase is Phase.OPEN:
            cause = (
                f"{self._name} raised an exception, and its changes cannot be told from the others of its transaction"
            )
            advice = (
                "Let the exception pass, or do not run it beside other code or with synod.state() or keyed functions."
            )
            transaction.roll_back(mark)
            if transaction.given is not None:
                for record in self._settled:
                    transaction.given.settle(record)
            failure, transaction.failure = transaction.failure, unsaved(UserError, cause, advice)
            with contextlib.suppress(UserError):  # an invalid state of a key leaves that failure in place
                is_disturbed = self._level.is_disturbed or transaction.has_any_of(self._level.assigned_beside)
                if not is_disturbed and self._other_changes() == self._others:
                    transaction.failure = failure
        if self._has_lock:
            self._has_lock, self._caller.inner = False, None
            self._caller.lock.release()


async def run_transaction(
    catalog: Catalog,
    name: str,
    function: Callable[..., Awaitable[T]],
    engine: Engine | None = None,
    *,
    args: Sequence[object] = (),
    kwargs: Mapping[str, object] = _NO_KEYWORDS,
) -> T:
    """Run an `async def` function, as often as needed."""
    caller = catalog.current.get()
    attempts: _Joined | _Outermost
    if isinstance(caller, Nesting) and caller.transaction.phase is Phase.OPEN:
        attempts = _Joined(caller, name, args, kwargs)
    else:
        attempts = _Outermost(engine or await catalog.engine(), caller, Arguments(name, args, kwargs, catalog.classes))
    try:
        while True:
            nesting = await on_loop(attempts.loop, attempts.begin())
            try:
                with catalog.entered(nesting):
                    result = await attempts.call(function)
            except ENDINGS as error:
                if await on_loop(attempts.loop, attempts.end(error)):
                    raise
            else:
                if await on_loop(attempts.loop, attempts.end(None)):
                    return result
    finally:
        _close(attempts)


def run_transaction_blocking(
    catalog: Catalog,
    name: str,
    function: Callable[..., T],
    *,
    args: Sequence[object] = (),
    kwargs: Mapping[str, object] = _NO_KEYWORDS,
) -> T:
    """Run a `def` function in the calling thread, as often as needed."""
    refuse_event_loop(f"{name} is a `def` function", "Make it `async def`, or call it with asyncio.to_thread.")
    caller = catalog.current.get()
    with contextlib.ExitStack() as stack:
        attempts: _Joined | _Outermost
        if isinstance(caller, Nesting) and caller.transaction.phase is Phase.OPEN:
            attempts = _Joined(caller, name, args, kwargs)
        else:
            engine = stack.enter_context(catalog.engine_in_thread())
            attempts = _Outermost(engine, caller, Arguments(name, args, kwargs, catalog.classes))
        stack.callback(_close, attempts)
        while True:
            nesting = wait_on(attempts.loop, attempts.begin())
            try:
                with catalog.entered(nesting):
                    result = attempts.call(function)
            except ENDINGS as error:
                if wait_on(attempts.loop, attempts.end(error)):
                    raise
            else:
                if wait_on(attempts.loop, attempts.end(None)):
                    return result


def _close(attempts: _Joined | _Outermost) -> None:
    if running_loop() is attempts.loop:
        attempts.close()
    elif not attempts.loop.is_closed():
        attempts.loop.call_soon_threadsafe(attempts.close)
