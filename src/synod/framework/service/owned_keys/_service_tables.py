"""Connects the tables of a service to its keys, its functions and its instance."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import Context
from typing import Any

from synod.base import UserError
from synod.framework._job_context import current_job
from synod.framework.service.routes import Keyed, KeyTable, RouteRule, table_rule
from synod.framework.tables import Catalog, Engine, Fields, Schema

from ._calls import Calls
from ._functions import KeyedFunction
from ._service_keys import ServiceKeys
from ._table_functions import SENT_KEY, add_senders, as_task, as_transaction, body_of
from .instance import InstanceLifecycle, ServiceAccess
from .stored_calls import CallLimits


class ServiceTables:
    """The tables, transaction functions and tasks of one service."""

    def __init__(
        self, app: object, keys: ServiceKeys, calls: Calls, lifecycle: InstanceLifecycle, access: ServiceAccess
    ) -> None:
        self.catalog = Catalog(calls.name, self._engine, self._engine_in_thread)
        self._app, self._keys, self._calls, self._lifecycle, self._access = app, keys, calls, lifecycle, access

    # -- declarations ---------------------------------------------------------------------------------

    def add_table(self, template: str, model: type, *, index: Fields, unique: Fields, ttl_s: float | None) -> Schema:
        """Declare a table, or raise `UserError`."""
        spelled: dict[KeyTable, RouteRule] = {}

        def spell(texts: dict[str, str]) -> str:
            if (table := self._keys.decide()) not in spelled:  # deciding the keys may replace a rule
                spelled.clear()
                spelled[table] = next(each for each in table.rules if each.route is rule.route)
            return table.key_of(spelled[table], texts)

        schema = Schema(template, model, index=index, unique=unique, ttl_s=ttl_s, spell=spell)
        rule = table_rule(template)
        self.catalog.add(schema)
        self._keys.table_rules.append(rule)
        return schema

    def add_function(
        self,
        function: Callable[..., Any],
        *,
        is_task: bool,
        is_late: bool,
        name: str | None,
        run_s: float,
        limits: CallLimits,
    ) -> Callable[..., Any]:
        """Declare a task or a transaction function. The latter needs no name of its own, and no deployment, unless it is sent."""
        if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UserError(f"{function!r:.100} must be a `def` or `async def` function without `yield`")
        keyed: KeyedFunction[..., Any] | str
        if is_late:
            keyed = "it was declared after the service had started. Declare it at module level."
        elif (name or function.__name__) in self._keys.functions.functions:
            keyed = "the service has another function of that name. Rename one of them, or pass name=."
        else:
            options = Keyed(SENT_KEY, run_s=run_s, read_only=True).checked()
            keyed = KeyedFunction(self._calls, body_of(function, self._app), options, name, limits.checked())
            keyed.is_task = is_task
            self._keys.functions.add(keyed)
        if isinstance(keyed, str) and (is_task or name):
            raise UserError(f"cannot add {function.__name__}: {keyed}")
        wrapper = (as_task if is_task else as_transaction)(self.catalog, function)
        add_senders(wrapper, keyed)
        return wrapper

    # -- the engine -----------------------------------------------------------------------------------

    async def _engine(self) -> Engine:
        instance = await self._access.for_reading()
        instance.check_process()
        assert instance.tables is not None
        return instance.tables.engine

    @contextlib.contextmanager
    def _engine_in_thread(self) -> Iterator[Engine]:
        instance = self._lifecycle.instance
        if current_job() is not None:
            yield asyncio.run(self._engine())
        elif instance is not None and instance.tables is not None and not instance.is_stranded:
            instance.check_process()
            yield instance.tables.engine
        else:
            with self._connected() as engine:
                yield engine

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Engine]:
        """Connect on an event loop in another thread."""
        opened, done = Future[Engine](), Future[None]()

        async def connect() -> None:
            try:
                async with self._access.connect():
                    opened.set_result(await self._engine())
                    await asyncio.wrap_future(done)
            except Exception as error:  # noqa: BLE001 -- the calling thread raises it
                if not opened.done():
                    opened.set_exception(error)

        thread = threading.Thread(target=Context().run, args=(lambda: asyncio.run(connect()),), daemon=True)
        thread.start()
        try:
            yield opened.result()
        finally:
            done.set_result(None)
            thread.join()
