"""Holds back the commits of Django's ORM until the outcome of an attempt is known.

An *attempt* is one run of a view or a transaction function. If it conflicts with another over one of synod's tables, it is *lost*, and
the code runs again. The rows that a lost attempt has written through Django must disappear, or they would be written twice. So an
attempt *holds* its writes: Django believes that they are committed, but the database's transaction stays open until the attempt ends.
Nobody knows at its first write whether a view will use a table later, so every attempt does that.

`service.adapters._django_orm` patches Django's connections, so that each statement, commit and hook passes through `HeldSql`.

    held transaction   the transaction that stays open in the database. See `_held_transaction`.
    mark               a savepoint in the held transaction, which stands for the application's latest commit
    block              what the application regards as a transaction, usually its outermost `transaction.atomic()`
    hook               a function that the application has passed to `transaction.on_commit`

    the application                                  what happens in the database
    -----------------------------------------------  ---------------------------------------------------------------
    only reads                                       nothing changes
    writes in autocommit mode                        a held transaction begins, and each later statement has a mark
    commits a block that has written                 the block's transaction becomes the held transaction
    begins a block after that                        the block starts at a mark in the held transaction
    calls `on_commit`                                the hook waits for the true commit
    was in a transaction already, as in `TestCase`   the attempt is a savepoint in that transaction
    is the victim of a deadlock over held locks      the attempt restarts, or else it escapes and repeats the statement

Holding is exact only for a statement that cannot tell whether it shares its transaction with earlier or later ones. `Effect` lists
the ways in which it can, such as `now()` and `SET LOCAL`. Such a statement or block is held only while it has the transaction to
itself. Where that is impossible, the attempt *escapes*: everything is committed, Django works as it does without synod, and the
attempt must not run again. If that would commit a write of an attempt that has used a table, the statement is refused instead.
A refusal fails the whole attempt, even if the application catches it, because the code has done only a part of its work.

The threads of an attempt share one held transaction for each database, so that each sees the rows of the others. If two of them
need that transaction at once, the attempt escapes without a refusal, because that depends on timing. It also escapes if it cannot
restart any more, which makes holding pointless.
"""

# ruff: noqa: ANN401 -- objects of Django

import asyncio
import contextlib
import functools
import importlib.util
import logging
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from typing import Any, Final

from synod.base import UserError
from synod.framework._effects import before_effect
from synod.framework._errors import UnsavedChange
from synod.framework._loops import running_loop
from synod.framework.state import unsaved
from synod.framework.state.commit import CURRENT_SUBMISSION, Submission
from synod.runtime.contexts import uninherited

from ._held_transaction import BROKEN, HeldTransaction, Twin, reset_cursor
from ._postgres import Definitions, has_plain_blocks, is_deadlock
from ._sqlite import Rollbacks
from ._statements import Effect, parse, start_of, text_of

type Hook = Callable[[], object]

type _DeferredHook = tuple[Context, Hook, bool]
"""What waits for the true commit: the context to call a hook in, the hook, and whether its errors are only logged."""

CURRENT_SQL: Final[ContextVar[HeldSql | None]] = uninherited(ContextVar("synod_sql", default=None))
"""Where the patches find the `HeldSql` of the attempt that is running."""


_log = logging.getLogger("synod.state")

_VENDORS: Final = ("sqlite", "postgresql", "mysql")
"""The databases whose transactions can be held, because they have `BEGIN` and `RELEASE SAVEPOINT`."""

_SCHEMAS: Final[dict[str, type[Definitions | Rollbacks]]] = {"postgresql": Definitions, "sqlite": Rollbacks}

_CHANGES: Final = Effect.WRITES | Effect.SETS
"""What a lost attempt must undo."""

_ADVICE: Final = (
    "Move that SQL into a function with @app.task that uses no table, and send the task from here. A `def` handler can "
    "also save before that SQL, with `asyncio.run(synod.current_run().save())`."
)


@dataclass
class _Block:
    """What a connection regards as its open transaction.

    There are three kinds of blocks:

        a *real* block is a transaction of the database, which began during the attempt
        a *held* block is the part of a held transaction after its mark. A real block becomes one when it commits a write.
        an *outer* block is a transaction of the attempt's caller, which began before the attempt

    Attributes:
        held: the transaction of a held block; None for the other kinds.
        outer_hook_count: how many hooks an outer block had before the attempt; None for the other kinds.
        effects: of its statements since its last commit or rollback.
        is_empty: whether it has had no statement since then.
    """

    held: HeldTransaction | None = None
    outer_hook_count: int | None = None
    effects: Effect = Effect.NONE
    is_empty: bool = True


class HeldSql:
    """The SQL of one attempt. Run the attempt in a `with` of this object. Always call `end` afterward, which may be repeated.

    Args:
        transact: calls a hook after the attempt, so that the hook can still use tables and send tasks.
        restart: is called after a deadlock. It raises `Restart`, unless the code does not expect to run again.
        note_escape: is called with a description when the attempt escapes, and must forbid its restart.
        may_restart: returns whether the attempt can still be lost.

    Attributes:
        is_open: whether writes are still held. That ends with an escape or with `end`.
        refusal: the error of a refused statement, which has failed the attempt.
        submission: the attempt's latest commit of records.
    """

    def __init__(
        self,
        transact: Callable[[Hook], object],
        restart: Callable[[], None],
        note_escape: Callable[[str], None],
        may_restart: Callable[[], bool] = lambda: True,
    ) -> None:
        self._transact = transact
        self._restart = restart
        self._may_restart = may_restart
        self._note_escape = functools.partial(note_escape, "SQL that Django's database has committed")
        self._lock = threading.RLock()  # the attempt may use the ORM in several threads
        self._held: dict[object, HeldTransaction] = {}  # by `_database_of`
        self._blocks: dict[Any, _Block] = {}  # by connection; each thread has its own connections
        self._schemas: dict[str, Definitions | Rollbacks] = {}  # by alias
        self._hooks: list[_DeferredHook] = []
        self._is_lost = False  # whether `end` has decided to roll back
        self._has_run_statement = False
        self._lingering_text = ""  # the latest statement with `Effect.LINGERS`
        self.is_open = True
        self.refusal: UserError | None = None
        self.submission = Submission()

    @staticmethod
    def is_wanted() -> bool:
        """Return whether this process may use Django's ORM, and no enclosing attempt holds its SQL.

        Django need not be imported yet, because the attempt itself may import it.
        """
        if sys.modules.get("django") is None and not _is_django_installed():
            return False
        enclosing = CURRENT_SQL.get()
        return enclosing is None or not enclosing.is_open

    def __enter__(self) -> None:
        self._context_token = CURRENT_SQL.set(self)

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        CURRENT_SQL.reset(self._context_token)

    @contextlib.asynccontextmanager
    async def own_thread(self) -> AsyncIterator[None]:
        """Give the ORM's async methods a thread for this attempt alone, as Django does for a request.

        By default, all attempts would share one thread. An attempt that waited there for a lock in the database would block the
        attempt that holds the lock.
        """
        asgiref = importlib.import_module("asgiref.sync")
        async with asgiref.ThreadSensitiveContext():
            try:
                yield
            finally:
                if self._has_run_statement:
                    await asgiref.sync_to_async(_close_connections)()

    # -- statements -----------------------------------------------------------------------------------
    # The patches call the public methods of this section and the next two, in the application's threads. A parameter such
    # as `execute` or `commit` is Django's original method.

    def execute[T](self, cursor: Any, sql: object, execute: Callable[[], T]) -> T:
        """Run a statement of the application."""
        try:
            with self.statement(cursor, sql):
                return execute()
        except Exception as error:
            if not (self.is_open and is_deadlock(error)):
                raise
            self._restart()  # returns only if the attempt cannot restart
            # In autocommit mode, the earlier statements still have their locks only because synod holds them.
            is_caused_by_holding = cursor.db.autocommit and bool(self._held)
            if not is_caused_by_holding:
                raise
        with self._lock:
            self._escape()  # releases those locks
        reset_cursor(cursor)
        return execute()

    @contextlib.contextmanager
    def statement(self, cursor: Any, sql: object) -> Iterator[None]:
        """Surround a statement. In autocommit mode, it runs in the held transaction, which the first change begins."""
        connection = cursor.db
        if not self.is_open and connection not in self._blocks:
            yield
            return
        self._has_run_statement = True
        text = text_of(sql, connection.connection)
        with self._lock:
            if not connection.autocommit:
                self._prepare_in_block(cursor, text)
            elif (joined := self._prepare_in_autocommit_mode(connection, text)) is not None:
                held, effects = joined
                held.adopt(cursor)  # another thread may have begun the transaction
                with held.alone(cursor, effects):
                    yield
                return
        yield

    def each_row[T](self, connection: Any, rows: Iterable[T]) -> Iterable[T]:
        """Return the values for an `executemany` that is running."""
        is_alone = self.is_open and connection.autocommit and connection.vendor == "sqlite"
        held = self._held.get(_database_of(connection)) if is_alone else None
        return rows if held is None else held.one_by_one(rows)

    def _effects_of(self, text: str, connection: Any) -> Effect:
        statement = parse(text, connection.vendor)
        kind = _SCHEMAS.get(connection.vendor)
        effects = statement.effects
        if kind is not None and (self._held or self._may_restart()):
            schema = self._schemas.setdefault(connection.alias, kind())
            effects = schema.effects_of(statement, Twin(connection).connection)
        if Effect.LINGERS in effects:
            self._lingering_text = text
        return effects

    def _prepare_in_autocommit_mode(self, connection: Any, text: str) -> tuple[HeldTransaction, Effect] | None:
        """Return the held transaction in which a statement must run, with its effects, or None if it runs as without synod."""
        held = self._join_or_escape(connection)
        if not self.is_open:
            return None
        effects = self._effects_of(text, connection)
        if effects & (Effect.ESCAPES | Effect.UNWRAPPED) or (held is not None and not held.can_take(effects)):
            self._escape_or_refuse(effects, start_of(text))
            return None
        if held is None and effects & _CHANGES:
            held = self._hold_or_escape(connection, effects)
        return None if held is None else (held, effects)

    def _prepare_in_block(self, cursor: Any, text: str) -> None:
        """Prepare the connection's block for a statement, and note the statement in it."""
        connection = cursor.db
        if connection.needs_rollback:  # Django refuses the statement
            return
        effects = self._effects_of(text, connection)
        block = self._blocks.get(connection)
        held = None if block is None else block.held
        # Without `atomic`, a block goes on after its commit.
        if Effect.ESCAPES in effects or (held and (Effect.LINGERS in held.effects or not held.can_take(effects))):
            self._escape_or_refuse(effects, start_of(text))
            if block is not None and (block.is_empty or effects & (Effect.COMMITS | Effect.ROLLS_BACK)):
                self._make_real(connection, block, effects)
        if block is None:  # `begin_block` has not seen it, so it is an outer block
            if not self.is_open or not connection.features.uses_savepoints:
                return
            Twin(connection).begin_attempt()  # the savepoint to which a lost attempt returns
            block = _Block(outer_hook_count=len(connection.run_on_commit))
            self._blocks[connection] = block
        elif block.held is not None:
            block.held.adopt(cursor)
        elif block.is_empty and connection.vendor == "sqlite" and self.is_open:
            Twin(connection).begin_attempt()  # if the block is held later, SQLite undoes it with this savepoint
        block.is_empty = False
        block.effects |= effects & Effect.ANY

    def _make_real(self, connection: Any, block: _Block, effects: Effect) -> None:
        """After an escape, commit the transaction of a held block, and continue the block in a transaction of its own."""
        if (held := block.held) is not None:
            if Effect.ROLLS_BACK in effects:
                held.return_to_mark()
            block.held = None
            self._end_transactions()
            Twin(connection).begin_block()

    # -- blocks ---------------------------------------------------------------------------------------
    # `transaction.atomic()` calls `begin_block`, then `commit` or `roll_back`, and then `end_block`.

    def begin_block(self, connection: Any, begin: Callable[[], None]) -> None:
        """Leave autocommit mode. This begins a held block if there is a held transaction, and otherwise a real block."""
        self._has_run_statement = True
        with self._lock:
            held = self._join_or_escape(connection)
            if held is not None and held.vendor == "postgresql" and not has_plain_blocks(connection):
                self._escape_or_refuse(Effect.NONE, "A block with its own isolation level")
            elif held is not None:
                held.mark()
                connection.autocommit = False  # only Django's view changes
                self._blocks[connection] = _Block(held)
                return
        with CURRENT_SQL.set(None):  # Django sends SQLite's `BEGIN` as a statement
            begin()
        if self.is_open:
            self._blocks[connection] = _Block()

    def commit(self, connection: Any, commit: Callable[[], None]) -> None:
        """Commit a block as far as the application can tell. A violated constraint raises its error now, as in a true commit."""
        block = self._blocks.get(connection)
        if block is None:
            commit()
            return
        with self._lock:
            # First decide whether the block's writes are held.
            if block.outer_hook_count is not None:  # holding it would hold the caller's own writes too
                del self._blocks[connection]
                if block.effects & _CHANGES:
                    self._escape()
            elif block.held is not None:
                if block.effects == Effect.LINGERS and not block.held.has_written_since_mark():
                    block.held.return_to_mark()  # ends its settings and locks, as its commit would
                else:
                    block.held.confirm(block.effects)
            elif block.effects & _CHANGES:  # a real block, which becomes a held one
                try:
                    block.held = self._hold_or_escape(connection, block.effects)
                except UserError:  # Django rolls back only after an error of the database
                    connection.rollback()
                    raise
            block.effects, block.is_empty = Effect.NONE, True

            # Then commit, or pretend to.
            if block.held is None:
                commit()
            else:
                block.held.mark()
                connection.run_commit_hooks_on_set_autocommit_on = True  # as Django's own `commit` does

            # Django would call the block's hooks next. Take them away while the attempt can still be lost.
            if self.is_open and self._may_restart():
                for _savepoints, hook, is_robust in connection.run_on_commit:
                    self._hooks.append((copy_context(), hook, is_robust))
                connection.run_on_commit = []

    def roll_back(self, connection: Any, roll_back: Callable[[], None]) -> None:
        """Roll back a block. A held block returns to its mark, so that the attempt's earlier commits stay."""
        block = self._blocks.get(connection)
        if block is None:
            roll_back()
            return
        block.effects, block.is_empty = Effect.NONE, True
        if block.held is not None:
            block.held.return_to_mark()
            connection.needs_rollback = False  # as Django's own `rollback` does
            connection.run_on_commit = []
            return
        if block.outer_hook_count is not None:
            del self._blocks[connection]
        roll_back()

    def end_block(self, connection: Any, end: Callable[[], None]) -> None:
        """Return to autocommit mode. After a held block, only Django's view changes."""
        with self._lock:
            block = self._blocks.pop(connection, None)
            was_held = block is not None and block.held is not None
            if was_held:
                connection.autocommit = True
                if not self.is_open:  # holding has ended during the block, and its transaction was left open
                    self._end_transactions()
                elif not self._may_restart():  # a block of `synod.fenced` must be durable now
                    self._escape()
        if not was_held:
            end()
        elif connection.run_commit_hooks_on_set_autocommit_on:  # as Django's own `set_autocommit` does
            connection.run_commit_hooks_on_set_autocommit_on = False
            connection.run_and_clear_commit_hooks()

    def note_close(self, connection: Any) -> None:
        """Discard the block of a connection that is being closed."""
        with self._lock:
            block = self._blocks.pop(connection, None)
            if block is None or block.held is None:  # closing the connection rolls it back
                return
            block.held.return_to_mark()
            if not self.is_open:  # as in `end_block`
                self._end_transactions()

    # -- hooks ----------------------------------------------------------------------------------------

    def note_hook_in_block(self, connection: Any) -> None:
        """Notice an outer block before the attempt adds a hook to it, so that a lost attempt can remove that hook."""
        if self.is_open and connection not in self._blocks:
            with connection.cursor() as cursor:
                self._prepare_in_block(cursor, "")

    def defer(self, hook: Hook, *, is_robust: bool) -> bool:
        """Keep a hook that Django would call at once, in autocommit mode. Return False if there is no commit to wait for."""
        with self._lock:
            must_wait = self.is_open and (bool(self._held) or self._may_restart())
            if must_wait:
                self._hooks.append((copy_context(), hook, is_robust))
            return must_wait

    # -- held transactions; the caller has the lock ---------------------------------------------------

    def _is_in_block(self, held: HeldTransaction) -> bool:
        """Return whether a thread is inside a block of this transaction."""
        blocks = list(self._blocks.values())  # a copy, because threads add blocks without the lock
        return any(block.held is held for block in blocks)

    def _join_or_escape(self, connection: Any) -> HeldTransaction | None:
        """Return the held transaction that a connection in autocommit mode must use, or None if its database has none.

        Escape and return None if the attempt cannot restart any more, or if the transaction cannot take more statements. If another
        thread is inside one of its blocks, a rollback of that block would undo this connection's statements too.
        """
        if not self.is_open or not self._held:
            return None
        held = self._held.get(_database_of(connection))
        if not self._may_restart():
            self._escape()
        elif held is None:
            return None
        elif self._is_in_block(held) or held.was_committed or not held.has_settings_of(connection):
            self._escape()
        elif Effect.LINGERS in held.effects:
            cause = start_of(self._lingering_text) if self._lingering_text else "its own isolation level"
            self._escape_or_refuse(Effect.NONE, f"A transaction with {cause}, which more SQL follows,")
        return held if self.is_open else None

    def _may_hold(self, connection: Any) -> bool:
        """Return whether a connection may begin the held transaction of its database."""
        if connection.vendor not in _VENDORS:
            return False
        # An event loop that waits for a lock would keep the lock's holder from committing.
        if running_loop() is not None:
            return False
        return self.is_open and _database_of(connection) not in self._held and self._may_restart()

    def _hold_or_escape(self, connection: Any, effects: Effect) -> HeldTransaction | None:
        """Hold a connection's block, or its next statement, and return that transaction. Otherwise escape, and return None."""
        if not self._may_hold(connection):
            self._escape()
            return None
        held = HeldTransaction(connection, self)
        if Effect.ESCAPES in held.effects:
            self._escape_or_refuse(effects, "A write at the isolation level SERIALIZABLE")
            return None
        if not connection.autocommit:
            held.confirm(effects)
        self._held[_database_of(connection)] = held
        held.begin()
        return held

    def _escape_or_refuse(self, effects: Effect, what: str) -> None:
        """Escape, because of a statement or a block that cannot be held exactly.

        Raises:
            UserError: that would commit a write, while the attempt can still lose a conflict.
        """
        for held in self._held.values():
            effects |= held.effects
        if self.is_open and Effect.WRITES in effects and self._may_restart():
            try:
                before_effect("an early commit of Django's database")
            except UserError:
                cause = (
                    "an early commit of Django's database was refused, because this code is a transaction on tables, "
                    f"and runs again after a conflict. {what} needs that commit"
                )
                self.refusal = self.refusal or unsaved(UnsavedChange, cause, _ADVICE, outcome="Nothing was written.")
        self._escape()

    def _escape(self) -> None:
        """Commit what is held, and hold nothing more. After a refusal, raise that error instead."""
        if self.is_open:
            if self.refusal is not None:
                raise self.refusal
            self.is_open = False
            self._note_escape()
            self._end_transactions()

    def _end_transactions(self) -> None:
        """Commit or roll back each held transaction. If a thread is inside a block of one, `end_block` ends that one later."""
        with contextlib.ExitStack() as endings:  # it ends all of them, even if one raises an error
            for database, held in list(self._held.items()):
                if not self._is_in_block(held):
                    del self._held[database]
                    endings.callback(held.end, is_lost=self._is_lost)

    # -- the outcome ----------------------------------------------------------------------------------

    def locked_vendors(self) -> set[str]:
        """Return the kinds of the databases in which the attempt has uncommitted writes."""
        in_blocks = {
            connection.vendor for connection, block in list(self._blocks.items()) if Effect.WRITES in block.effects
        }
        in_held_transactions = {held.vendor for held in list(self._held.values())}
        return in_blocks | in_held_transactions

    def notice_commits(self) -> None:
        """Forbid a restart if the application has committed through the driver's connection. Call this when it has run."""
        if any(held.was_committed for held in self._ended_early()):
            self._note_escape()

    def saving(self) -> contextlib.AbstractContextManager[object]:
        """Return the context manager in which the attempt saves its records. Raise `UserError` if its rows are lost."""
        if self.refusal is not None:
            raise self.refusal
        if not all(held.was_committed for held in self._ended_early()):
            raise UserError(f"{BROKEN}. Nothing was saved. Use Django's cursor instead of `connection.connection`.")
        return CURRENT_SUBMISSION.set(self.submission if self.is_pending else None)

    def _ended_early(self) -> list[HeldTransaction]:
        """Return the held transactions that cannot commit any more. An event loop calls this, so it takes no lock."""
        return [held for held in list(self._held.values()) if not (self._is_in_block(held) or held.is_intact)]

    @property
    def is_pending(self) -> bool:
        """Whether `end` has anything to do."""
        return bool(self._held or self._hooks or self._blocks)

    def leave_outer_blocks(self) -> None:
        """Leave the attempt's part of its caller's transaction to the caller, which goes on before `end` is called."""
        for connection, block in list(self._blocks.items()):
            if block.held is None:
                self._blocks.pop(connection, None)

    def end(self, *, is_lost: bool) -> None:
        """Roll back a lost attempt. Otherwise commit, and call the hooks. Raise the error of a commit or a hook."""
        with self._lock:
            if self.is_open:  # otherwise an escape or an earlier call has decided the outcome
                self.is_open = False
                self._is_lost = is_lost or self.refusal is not None
            hooks = self._hooks
            self._hooks = []
            for connection, block in list(self._blocks.items()):
                if block.held is not None:  # a thread is still inside it, and will call `end_block`
                    continue
                del self._blocks[connection]
                if self._is_lost and block.outer_hook_count is not None:  # undo only the attempt's part of it
                    Twin(connection).undo_attempt()
                    del connection.run_on_commit[block.outer_hook_count :]
            self._end_transactions()
        if self._is_lost:
            return
        for context, hook, is_robust in hooks:
            try:
                context.run(self._transact, hook)
            except Exception:
                if not is_robust:
                    raise
                _log.exception("the hook %r of Django's on_commit has failed", hook)

    async def end_in_thread(self, *, is_lost: bool) -> None:
        """Call `end` without blocking the event loop."""
        ending = self.start_end(is_lost=is_lost)
        if ending is not None:
            await asyncio.shield(asyncio.wrap_future(ending))

    def start_end(self, *, is_lost: bool) -> Future[None] | None:
        """Call `end` in a new thread, and return its future. Return None if there is nothing to end.

        A shared pool would not do, because all of its threads may be waiting for this attempt's locks in the database.
        """
        if self._lock.acquire(blocking=False):  # the caller may be an event loop, which must not wait for a statement
            try:
                if not self.is_pending:
                    self.is_open = False
                    return None
            finally:
                self._lock.release()

        def end() -> None:
            try:
                self.end(is_lost=is_lost)
            finally:
                _close_connections()

        pool = ThreadPoolExecutor(1, "synod-sql")
        ending = Context().run(pool.submit, end)  # the thread must not inherit the attempt's context variables
        pool.shutdown(wait=False)
        return ending


@functools.cache
def _is_django_installed() -> bool:
    spec = importlib.util.find_spec("django")
    return spec is not None and spec.origin is not None  # any directory of that name is a namespace package


def _database_of(connection: Any) -> object:
    """Return a value that is equal for all connections to one database.

    Two aliases of one database must share a held transaction, or one would wait for the locks of the other.
    """
    settings = connection.settings_dict
    if connection.vendor == "sqlite":
        return connection.alias if connection.is_in_memory_db() else ("sqlite", str(settings["NAME"]))
    return repr([settings.get(name) for name in ("ENGINE", "HOST", "PORT", "NAME", "USER", "OPTIONS", "TIME_ZONE")])


def _close_connections() -> None:
    """Close the connections of a thread that is about to end."""
    for connection in sys.modules["django.db"].connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close()
