"""Django's database connections. In an attempt, their statements and commits pass through its `HeldSql`."""

# ruff: noqa: ANN401 -- classes and objects of the framework

from functools import partial
from typing import Any, Final

from synod.framework.tables.orm import CURRENT_SQL, HeldSql, HeldTransaction, Twin, prepare_sqlite

from ._patch import Patch


def _sql_of(connection: Any) -> HeldSql | None:
    sql = CURRENT_SQL.get()
    return None if sql is None or Twin.is_twin(connection) else sql


def _execute(execute: Any) -> Any:
    def executing(self: Any, sql: object, *args: Any, **kwargs: Any) -> Any:
        if (held := _sql_of(self.db)) is None:
            return execute(self, sql, *args, **kwargs)
        return held.execute(self, sql, partial(execute, self, sql, *args, **kwargs))

    return executing


def _set_autocommit(change: Any) -> Any:
    def changing(self: Any, autocommit: bool, *args: Any, **kwargs: Any) -> None:
        original = partial(change, self, autocommit, *args, **kwargs)
        if (held := _sql_of(self)) is None or self.in_atomic_block:
            original()
        elif autocommit:
            held.end_block(self, original)
        elif self.get_autocommit():
            held.begin_block(self, original)
        else:
            original()

    return changing


def _commit(commit: Any) -> Any:
    def committing(self: Any) -> None:
        if (held := _sql_of(self)) is None or self.in_atomic_block:
            commit(self)
        elif not self.autocommit or HeldTransaction.of(self) is None:  # in autocommit mode, it has nothing to do
            held.commit(self, partial(commit, self))

    return committing


def _roll_back(roll_back: Any) -> Any:
    def rolling_back(self: Any) -> None:
        if (held := _sql_of(self)) is None or self.in_atomic_block:
            roll_back(self)
        elif not self.autocommit or HeldTransaction.of(self) is None:
            held.roll_back(self, partial(roll_back, self))

    return rolling_back


def _on_commit(register: Any) -> Any:
    def registering(self: Any, func: Any, robust: bool = False) -> None:
        if (held := _sql_of(self)) is not None and callable(func):
            if self.in_atomic_block:
                held.note_hook_in_block(self)
            elif self.get_autocommit() and held.defer(func, is_robust=robust):
                return
        register(self, func, robust)

    return registering


def _ensure_connection(ensure: Any) -> Any:
    """A thread of a pool may serve another request while the transaction of its connection is held."""

    def ensuring(self: Any) -> None:
        held = None if Twin.is_twin(self) else HeldTransaction.of(self)
        if held is not None and held.holder is not CURRENT_SQL.get() and self.autocommit:
            held.detach()
        is_new = self.connection is None
        ensure(self)
        if is_new and self.vendor == "sqlite":
            prepare_sqlite(self)

    return ensuring


def _close(close: Any) -> Any:
    def closing(self: Any) -> None:
        if (sql := _sql_of(self)) is not None:
            sql.note_close(self)
        if not Twin.is_twin(self) and (held := HeldTransaction.of(self)) is not None:
            held.detach()
            self.closed_in_transaction = self.needs_rollback = self.in_atomic_block
        close(self)

    return closing


_CONNECTION: Final = "django.db.backends.base.base:BaseDatabaseWrapper"

PATCHES: Final = (
    Patch("orm", "django.db.backends.utils:CursorWrapper.execute", _execute),
    Patch("orm", "django.db.backends.utils:CursorWrapper.executemany", _execute),
    Patch("orm", f"{_CONNECTION}.set_autocommit", _set_autocommit),
    Patch("orm", f"{_CONNECTION}.commit", _commit),
    Patch("orm", f"{_CONNECTION}.rollback", _roll_back),
    Patch("orm", f"{_CONNECTION}.on_commit", _on_commit),
    Patch("orm", f"{_CONNECTION}.ensure_connection", _ensure_connection),
    Patch("orm", f"{_CONNECTION}.close", _close),
)
