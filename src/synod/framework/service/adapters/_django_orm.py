"""Django's database connections. In an attempt, their statements and commits pass through its `HeldSql`."""

# ruff: noqa: ANN401 -- classes and objects of the framework

import contextlib
import re
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from synod.framework.tables.orm import (
    CURRENT_SQL,
    FetchedCursor,
    HeldSql,
    HeldTransaction,
    Twin,
    note_setting,
    prepare_sqlite,
    reset_cursor,
    text_of,
)

from ._patch import Patch

_SETTING: Final = re.compile(
    r"\s*(SET\s+(?!LOCAL|TRANSACTION|CONSTRAINTS)|RESET\b|SELECT\s+set_config\b)", re.IGNORECASE
)

_DRIVER_METHODS: Final = {
    "copy": None,
    "stream": None,
    "copy_expert": None,
    "copy_from": "COPY",
    "copy_to": "SELECT",
    "executescript": "COMMIT",
}
"""The statement that each counts as, or None if that is its first argument."""

_POSTGRES: Final = "django.db.backends.postgresql.base"


def _sql_of(connection: Any) -> HeldSql | None:
    sql = CURRENT_SQL.get()
    return None if sql is None or Twin.is_twin(connection) else sql


def _execute(execute: Any) -> Any:
    """Django calls this method last, with the text that the application's `execute_wrapper` functions have made."""

    def executing(self: Any, sql: object, params: object, *_: object) -> Any:
        reset_cursor(self)
        if _SETTING.match(sql if isinstance(sql, str) else text_of(sql, self.db.connection)):
            note_setting(self.db, (sql, params))
        if (held := _sql_of(self.db)) is None:
            return execute(self, sql, params)
        result = held.execute(self, sql, partial(execute, self, sql, params))
        return self.cursor if isinstance(self.cursor, FetchedCursor) else result

    return executing


def _execute_many(execute: Any) -> Any:
    def executing(self: Any, sql: object, param_list: Any, *_: object) -> Any:
        reset_cursor(self)
        if (held := _sql_of(self.db)) is None:
            return execute(self, sql, param_list)
        return held.execute(self, sql, lambda: execute(self, sql, held.each_row(self.db, param_list)))

    return executing


def _call_procedure(call: Any) -> Any:
    def calling(self: Any, procname: object, *args: Any, **kwargs: Any) -> Any:
        reset_cursor(self)
        original = partial(call, self, procname, *args, **kwargs)
        if (held := _sql_of(self.db)) is None:
            return original()
        name = text_of(procname, self.db.connection)
        # psycopg 3 quotes the name, and psycopg 2 does not.
        sql = f'SELECT {name}(), "{name}"()' if self.db.vendor == "postgresql" else f"CALL {name}()"
        return held.execute(self, sql, original)

    return calling


def _copy(copy: Any) -> Any:
    @contextlib.contextmanager
    def copying(self: Any, statement: object, *args: Any, **kwargs: Any) -> Iterator[Any]:
        reset_cursor(self)
        held = _sql_of(self.db)
        with (
            contextlib.nullcontext() if held is None else held.statement(self, statement),
            copy(self, statement, *args, **kwargs) as rows,
        ):
            yield rows

    return copying


def _copy_expert(copy: Any) -> Any:
    def copying(self: Any, sql: object, *args: Any) -> Any:
        reset_cursor(self)
        original = partial(copy, self, sql, *args)
        return original() if (held := _sql_of(self.db)) is None else held.execute(self, sql, original)

    return copying


def _get_from_driver(get: Any) -> Any:
    """Django's cursor passes the other methods of its driver's cursor on. These are the ones that run SQL."""

    def getting(self: Any, name: str) -> Any:
        found = get(self, name)
        if name not in _DRIVER_METHODS or (held := _sql_of(self.db)) is None:
            return found

        def call(cursor: Any, /, *args: Any, **kwargs: Any) -> Any:
            result = get(cursor, name)(*args, **kwargs)  # the cursor may have been adopted meanwhile
            return iter([*result]) if name == "stream" and held.is_pending else result

        def run(*args: Any, **kwargs: Any) -> Any:
            reset_cursor(self)
            sql = _DRIVER_METHODS[name] or (args[0] if args else kwargs.get("query", kwargs.get("sql")))
            return held.execute(self, sql, partial(call, self, *args, **kwargs))

        return partial(_copy(call), self) if name == "copy" else run

    return getting


def _has_debug_method(name: str) -> bool:
    return name in vars(sys.modules[_POSTGRES].CursorDebugWrapper)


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
        if self.connection is not None:
            ensure(self)
            return
        note_setting(self, None)
        with CURRENT_SQL.set(None):  # what sets up a connection, as in `connection_created`, outlives the attempt
            ensure(self)
        if self.vendor == "sqlite":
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
    Patch("orm", "django.db.backends.utils:CursorWrapper._execute", _execute),
    Patch("orm", "django.db.backends.utils:CursorWrapper._executemany", _execute_many),
    Patch("orm", "django.db.backends.utils:CursorWrapper.callproc", _call_procedure),
    Patch("orm", "django.db.backends.utils:CursorWrapper.__getattr__", _get_from_driver),
    Patch("orm", f"{_POSTGRES}:CursorDebugWrapper.copy", _copy, partial(_has_debug_method, "copy"), _POSTGRES),
    Patch(
        "orm",
        f"{_POSTGRES}:CursorDebugWrapper.copy_expert",
        _copy_expert,
        partial(_has_debug_method, "copy_expert"),
        _POSTGRES,
    ),
    Patch("orm", f"{_CONNECTION}.set_autocommit", _set_autocommit),
    Patch("orm", f"{_CONNECTION}.commit", _commit),
    Patch("orm", f"{_CONNECTION}.rollback", _roll_back),
    Patch("orm", f"{_CONNECTION}.on_commit", _on_commit),
    Patch("orm", f"{_CONNECTION}.ensure_connection", _ensure_connection),
    Patch("orm", f"{_CONNECTION}.close", _close),
)
