"""The driver for `django.db.connection`. It uses `transaction.atomic`, so that `on_commit` works as usual."""

import contextlib
import importlib
from typing import Any

from synod.runtime.libraries import require, warn_unsupported

from ._driver import NAME, Commit, Driver, Found, Rows, Values, percent, sql_of


class Django(Driver):
    """One of Django's connections."""

    def __init__(self, connection: object) -> None:
        self.connection: Any = connection
        self.sql = sql_of(getattr(connection, "vendor", "this database"))
        self._library: Any = importlib.import_module("django.db.transaction")
        self._atomics: list[Any] = []
        self._is_in_test_case = False

    async def find(self) -> Found:
        require("django", self.connection, "in_atomic_block", "atomic_blocks")
        if not self.connection.in_atomic_block:
            return Found.NONE if self.connection.get_autocommit() else Found.FOREIGN
        # TestCase wraps the class and each test in a block. Django's own `durable` check ignores them by the same flag.
        blocks = self.connection.atomic_blocks
        if not all(hasattr(block, "_from_testcase") for block in blocks):
            effect = "synod.fenced refuses the transaction of Django's TestCase, so use TransactionTestCase."
            warn_unsupported("django", "Atomic._from_testcase", effect=effect)
        others = [block for block in blocks if not getattr(block, "_from_testcase", False)]
        self._is_in_test_case = len(others) < len(blocks)
        if not others:
            return Found.NONE
        is_request = len(others) == 1 and self.connection.settings_dict["ATOMIC_REQUESTS"]
        return Found.ENCLOSING if is_request else Found.FOREIGN

    async def begin(self) -> None:
        is_outermost = not self.connection.in_atomic_block
        await self.savepoint()
        self.progress = Commit.SENT
        if is_outermost:
            self.connection.on_commit(self._confirm)  # runs before the application's hooks, which may raise

    def _confirm(self) -> None:
        self.progress = Commit.CONFIRMED

    async def run(self, statement: str, values: Values) -> Rows:
        if self._is_in_test_case:
            values = {**values, "idle_max": "0"}  # the limit would last until the end of the test
        names = NAME.findall(statement)
        with self.connection.cursor() as cursor:
            if names:
                cursor.execute(percent(statement), {name: values[name] for name in names})
            else:
                cursor.execute(statement)
            rows: Rows = cursor.fetchall() if cursor.description else ()
        return rows

    async def commit(self) -> None:
        self._atomics.pop().__exit__(None, None, None)

    async def rollback(self) -> None:
        while self._atomics:
            await self.discard()

    async def savepoint(self) -> None:
        atomic = self._library.atomic(using=self.connection.alias)
        atomic.__enter__()
        self._atomics.append(atomic)

    async def discard(self) -> None:
        atomic = self._atomics.pop()
        self.connection.set_rollback(True)
        atomic.__exit__(None, None, None)

    def guard(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()  # Django refuses `commit()` inside `atomic`
