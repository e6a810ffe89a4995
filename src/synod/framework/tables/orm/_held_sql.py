"""Holds back the commits of Django's ORM until the outcome of an attempt is known.

Nobody knows at its first write whether a view will use a table later, so every attempt holds its writes.

    the application                                  what happens in the database
    -----------------------------------------------  ---------------------------------------------------------------
    only reads                                       nothing changes
    writes in autocommit mode                        a transaction begins, and each later statement has a savepoint
    commits a block that has written                 the block's transaction stays open
    begins a block after that                        the block is a savepoint
    calls `on_commit`                                the hook waits for the true commit
    was in a transaction already, as in `TestCase`   the attempt is a savepoint
    is the victim of a deadlock over held locks      the attempt restarts, or else it escapes and repeats the statement

The threads of an attempt share one transaction for each database, so that each sees the rows of the others. If two of them
need it at once, or if the attempt cannot restart any more, everything is committed, and the attempt has *escaped*.
"""

# ruff: noqa: ANN401 -- objects of Django

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from synod.framework._loops import running_loop

from ._held_transaction import HeldTransaction, Twin
from ._statements import Write, check_constraints, is_deadlock, write_of

T = TypeVar("T")

Hook = Callable[[], object]

CURRENT_SQL: Final[ContextVar[HeldSql | None]] = ContextVar("synod_sql", default=None)

_log = logging.getLogger("synod.state")

_VENDORS: Final = ("sqlite", "postgresql", "mysql")
"""They have `BEGIN` and `RELEASE SAVEPOINT`."""


@dataclass
class _Block:
    """What a connection regards as its open transaction.

    Attributes:
        held: the transaction in which the block is a savepoint. Otherwise, the block is a true transaction.
        callers_hooks: the number of hooks before the attempt, if the block began earlier than the attempt.
    """

    held: HeldTransaction | None = None
    callers_hooks: int | None = None
    writes: set[Write] = field(default_factory=set)
    is_empty: bool = True


class HeldSql:
    """The SQL of one attempt. A `with` makes it current. Always call `end`, which may be repeated.

    Args:
        restart: raises `Restart`, unless the code does not expect to run again.
        may_restart: returns whether the attempt can still be lost.
        note_escape: forbids its restart.
        transact: calls a hook after the attempt, so that the hook can still use tables and send tasks.

    Attributes:
        is_open: whether writes are still held.
        has_escaped: whether a write was committed before the end of the attempt.
        written: the tables that the attempt has written.
    """

    def __init__(
        self,
        transact: Callable[[Hook], object],
        restart: Callable[[], None],
        may_restart: Callable[[], bool] = lambda: True,
        note_escape: Callable[[], None] = lambda: None,
    ) -> None:
        self._transact, self._may_restart, self._note_escape = transact, may_restart, note_escape
        self._restart = restart
        self._lock = threading.RLock()
        self._held: dict[object, HeldTransaction] = {}  # by database
        self._blocks: dict[Any, _Block] = {}  # by connection
        self._hooks: list[tuple[Context, Hook, bool]] = []
        self.is_open = True
        self._is_lost = False
        self._is_used = False
        self.has_escaped = False
        self.written: set[str | None] = set()

    @staticmethod
    def is_wanted() -> bool:
        """Return whether this process may use Django's ORM, and no enclosing attempt holds its SQL."""
        if "django.db.backends.utils" not in sys.modules:
            return False
        return (current := CURRENT_SQL.get()) is None or not current.is_open

    def __enter__(self) -> None:
        self._before = CURRENT_SQL.set(self)

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        CURRENT_SQL.reset(self._before)

    @contextlib.asynccontextmanager
    async def own_thread(self) -> AsyncIterator[None]:
        """Give the ORM's async methods a thread, as Django does for a request.

        They would share one thread with all other attempts, where one waits for the lock of another that needs that thread.
        """
        library = sys.modules["asgiref.sync"]
        async with library.ThreadSensitiveContext():
            try:
                yield
            finally:
                if self._is_used:
                    await library.sync_to_async(_close_connections)()

    # -- what the patches call, in the application's threads ------------------------------------------

    def execute(self, cursor: Any, sql: object, execute: Callable[[], T]) -> T:
        """Run a statement."""
        connection = cursor.db
        if not self.is_open and connection not in self._blocks:
            return execute()
        self._is_used, write = True, write_of(sql)
        if write is not None:
            self.written.add(write.table)
        try:
            return self._execute(cursor, write, execute)
        except Exception as error:
            if not (self.is_open and is_deadlock(error)):
                raise
            self._restart()
            if not (connection.autocommit and self._held):
                raise
        with self._lock:  # without synod, the earlier statements would have released their locks
            self._escape()
        cursor.cursor = connection.create_cursor(getattr(cursor.cursor, "name", None))  # it may have been adopted
        return execute()

    def _execute(self, cursor: Any, write: Write | None, execute: Callable[[], T]) -> T:
        connection = cursor.db
        if not connection.autocommit:
            self._prepare_in_block(cursor, write)
            return execute()
        with self._lock:
            if (held := self._free_transaction(connection)) is None and write is not None:
                held = self._hold(connection)
            if held is not None:
                held.adopt(cursor)
                return held.run_alone(execute, write)
        return execute()

    def _prepare_in_block(self, cursor: Any, write: Write | None) -> None:
        connection = cursor.db
        if (block := self._blocks.get(connection)) is None:
            if connection.needs_rollback or not connection.features.uses_savepoints:
                return
            Twin(connection).begin_attempt()
            block = self._blocks[connection] = _Block(callers_hooks=len(connection.run_on_commit))
        elif block.held is not None:
            block.held.adopt(cursor)
        elif block.is_empty and connection.vendor == "sqlite":
            Twin(connection).begin_attempt()
        block.is_empty = False
        if write is not None:
            block.writes.add(write)

    def begin_block(self, connection: Any, begin: Callable[[], None]) -> None:
        """Leave autocommit mode."""
        with self._lock:
            if (held := self._free_transaction(connection)) is not None:
                held.mark()
                connection.autocommit = False
                self._blocks[connection] = _Block(held)
                return
        begin()
        if self.is_open:
            self._blocks[connection] = _Block()

    def commit(self, connection: Any, commit: Callable[[], None]) -> None:
        """Commit a block as far as the application can tell."""
        if (block := self._blocks.get(connection)) is None:
            commit()
            return
        with self._lock:
            if block.callers_hooks is not None:
                del self._blocks[connection]
                if block.writes:
                    self._escape()
            elif block.held is not None:
                block.held.check(block.writes)
            elif block.writes:
                if self._may_hold(connection):
                    check_constraints(Twin(connection).connection, block.writes)
                block.held = self._hold(connection)
            block.writes.clear()
            if block.held is None:
                commit()
                block.is_empty = True
            else:
                block.held.mark()
                connection.run_commit_hooks_on_set_autocommit_on = True
            if self.is_open and self._may_restart():
                self._hooks += [(copy_context(), hook, is_robust) for _, hook, is_robust in connection.run_on_commit]
                connection.run_on_commit = []

    def roll_back(self, connection: Any, roll_back: Callable[[], None]) -> None:
        """Roll back a block."""
        if (block := self._blocks.get(connection)) is not None:
            block.writes.clear()
            if block.held is not None:
                block.held.return_to_mark()
                connection.needs_rollback, connection.run_on_commit = False, []
                return
            block.is_empty = True
            if block.callers_hooks is not None:
                del self._blocks[connection]
        roll_back()

    def end_block(self, connection: Any, end: Callable[[], None]) -> None:
        """Return to autocommit mode."""
        with self._lock:
            block = self._blocks.pop(connection, None)
            if is_held := block is not None and block.held is not None:
                connection.autocommit = True
                if self.is_open and not self._may_restart():  # a block of `synod.fenced` must be durable now
                    self._escape()
                elif not self.is_open:
                    self._end_transactions()
        if not is_held:
            end()
        elif connection.run_commit_hooks_on_set_autocommit_on:
            connection.run_commit_hooks_on_set_autocommit_on = False
            connection.run_and_clear_commit_hooks()

    def note_close(self, connection: Any) -> None:
        """Discard the block of a connection that is being closed."""
        with self._lock:
            if (block := self._blocks.pop(connection, None)) is not None and block.held is not None:
                block.held.return_to_mark()
                if not self.is_open:
                    self._end_transactions()

    def note_hook_in_block(self, connection: Any) -> None:
        """Begin the attempt's part of its caller's transaction, if a hook comes before any statement."""
        if self.is_open and connection not in self._blocks:
            with connection.cursor() as cursor:
                self._prepare_in_block(cursor, None)

    def defer(self, hook: Hook, *, is_robust: bool) -> bool:
        """Keep a hook that Django would call at once. Return False if there is no commit to wait for."""
        with self._lock:
            if is_deferred := self.is_open and (bool(self._held) or self._may_restart()):
                self._hooks.append((copy_context(), hook, is_robust))
            return is_deferred

    # -- transactions ---------------------------------------------------------------------------------

    def _is_busy(self, held: HeldTransaction) -> bool:
        return any(block.held is held for block in [*self._blocks.values()])

    def _free_transaction(self, connection: Any) -> HeldTransaction | None:
        """Return the transaction that a connection in autocommit mode must use."""
        if not self.is_open or not self._held:
            return None
        held = self._held.get(_database_of(connection))
        if self._may_restart() and (held is None or not self._is_busy(held)):
            return held
        self._escape()
        return None

    def _may_hold(self, connection: Any) -> bool:
        """An event loop that waits for a lock would keep the lock's holder from committing."""
        is_possible = connection.vendor in _VENDORS and running_loop() is None
        return self.is_open and is_possible and _database_of(connection) not in self._held and self._may_restart()

    def _hold(self, connection: Any) -> HeldTransaction | None:
        if not self._may_hold(connection):
            self._escape()
            return None
        held = self._held[_database_of(connection)] = HeldTransaction(connection, self)
        return held

    def _escape(self) -> None:
        if self.is_open:
            self.is_open, self.has_escaped = False, True
            self._note_escape()
            self._end_transactions()

    def _end_transactions(self) -> None:
        """End each transaction, except one in which a thread is inside a block. `end_block` ends that one."""
        with contextlib.ExitStack() as stack:
            for database, held in [*self._held.items()]:
                if not self._is_busy(held):
                    stack.callback(self._held.pop(database).end, is_lost=self._is_lost)

    # -- the outcome ----------------------------------------------------------------------------------

    def locked_vendors(self) -> set[str]:
        """Return the kinds of the databases in which the attempt has uncommitted writes."""
        in_blocks = {connection.vendor for connection, block in [*self._blocks.items()] if block.writes}
        return in_blocks | {held.vendor for held in [*self._held.values()]}

    @property
    def is_pending(self) -> bool:
        """Whether `end` has anything to do."""
        return bool(self._held or self._hooks or self._blocks)

    def end(self, *, is_lost: bool) -> None:
        """Roll back, or commit and call the hooks. Raise the error of a commit or a hook."""
        with self._lock:
            if self.is_open:
                self.is_open, self._is_lost = False, is_lost
            hooks, self._hooks = self._hooks, []
            for connection, block in [*self._blocks.items()]:
                if block.held is None:
                    del self._blocks[connection]
                    if block.callers_hooks is not None and self._is_lost:
                        Twin(connection).undo_attempt()
                        del connection.run_on_commit[block.callers_hooks :]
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
        if (ending := self.start_end(is_lost=is_lost)) is not None:
            await asyncio.shield(asyncio.wrap_future(ending))

    def start_end(self, *, is_lost: bool) -> Future[None] | None:
        """Call `end` in a new thread, because the threads of a pool may all be waiting for this attempt's locks."""
        if self._lock.acquire(blocking=False):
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
        ending = Context().run(pool.submit, end)
        pool.shutdown(wait=False)
        return ending


def _database_of(connection: Any) -> object:
    """Two aliases of one database must share a transaction, or one would wait for the locks of the other."""
    settings = connection.settings_dict
    if connection.vendor == "sqlite":
        return connection.alias if connection.is_in_memory_db() else ("sqlite", str(settings["NAME"]))
    return repr([settings.get(name) for name in ("ENGINE", "HOST", "PORT", "NAME", "USER", "OPTIONS", "TIME_ZONE")])


def _close_connections() -> None:
    """Close the connections of a thread that is about to end."""
    for connection in sys.modules["django.db"].connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close()
