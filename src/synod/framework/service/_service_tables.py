"""Connects the tables of a service to its keys, its functions and its instance."""

import asyncio
import contextlib
import inspect
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import Context
from types import EllipsisType
from typing import Any

from synod.base import UserError
from synod.framework._loops import running_loop
from synod.framework.http.asgi import App, Receive, Scope, Send, layers
from synod.framework.tables import Catalog, Engine, Fields, Schema
from synod.runtime import platform

from ._calls import Calls
from ._service_keys import ServiceKeys
from ._table_functions import add_senders, as_task, as_transaction, body_of
from .adapters import BYPASSING, adapt, table_services
from .instance import InstanceLifecycle, LocalInstance, ServiceAccess, test_fixtures
from .routes import Keyed, TableKey, routes_of
from .tasks import TASK_KEY, CallLimits, RandomTargets, StoredFunction


class ServiceTables:
    """The tables, transaction functions and tasks of one service.

    `serve` is that service, and `app` its application. `sessions` returns its table of Django's sessions, or None.
    """

    def __init__(
        self,
        serve: App,
        app: object,
        keys: ServiceKeys,
        calls: Calls,
        lifecycle: InstanceLifecycle,
        access: ServiceAccess,
        sessions: Callable[[], object],
    ) -> None:
        self.catalog = Catalog(calls.name, self._engine, self._engine_in_thread)
        self._app, self._keys, self._calls, self._lifecycle, self._access = app, keys, calls, lifecycle, access
        self._serve, self._sessions = serve, sessions
        table_services[id(self)] = self
        adapt("keys", "tables", "orm")
        if test_fixtures:
            adapt("tests")

    # -- declarations ---------------------------------------------------------------------------------

    def add_table(
        self, template: str, model: type, *, index: Fields, unique: Fields, ttl_s: float | EllipsisType | None
    ) -> Schema:
        """Declare a table, or raise `UserError`."""

        def spell(texts: dict[str, str]) -> str:
            return self._keys.decide().key_of(template, texts)

        schema = Schema(template, model, index=index, unique=unique, ttl_s=ttl_s, spell=spell)
        self.catalog.add(schema)
        types = {field.name: field.key_type for field in schema.ids if field.key_type}
        self._keys.table_keys.append(TableKey(template, types))
        self._access.background.close()  # its client lacks the table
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
        if (
            not hasattr(function, "__name__")
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise UserError(f"{function!r:.100} must be a `def` or `async def` function without `yield`")
        stored: StoredFunction | str
        if is_late:
            stored = "it was declared after the service had started. Declare it at module level."
        elif not (name or function.__name__.isidentifier()):
            stored = "it has no name. Pass name=."
        elif (name or function.__name__) in self._keys.functions.functions:
            stored = "the service has another function of that name. Rename one of them, or pass name=."
        else:
            stored = StoredFunction(
                self._calls,
                body_of(function, self._app),
                Keyed(TASK_KEY, run_s=run_s, read_only=True).checked(),
                RandomTargets(),
                name=name,
                limits=limits.checked(),
                is_task=is_task,
            )
            self._keys.functions.add(stored)
            self._access.background.close()  # its client lacks the function
        if isinstance(stored, str) and (is_task or name):
            raise UserError(f"cannot add {function.__name__}: {stored}")
        wrapper = (as_task if is_task else as_transaction)(self.catalog, function)
        add_senders(wrapper, stored)
        return wrapper

    # -- the engine -----------------------------------------------------------------------------------

    async def _engine(self) -> Engine:
        self._refuse_bypass()
        return _engine_of(await self._access.for_tables())

    @contextlib.contextmanager
    def _engine_in_thread(self) -> Iterator[Engine]:
        self._refuse_bypass()
        with self._access.for_tables_in_thread() as instance:
            yield _engine_of(instance)

    # -- requests that bypass the service -------------------------------------------------------------

    def _refuse_bypass(self) -> None:
        if self.catalog.current.get() is None and (app := BYPASSING.get()) is not None and self.wraps(app):
            raise UserError(
                f"this request has bypassed the service {self.catalog.service}, so it cannot use its tables. Nothing was "
                "read or saved. Serve the synod.Service, not the application in it: use `synod run MODULE:app --reload` "
                "instead of `manage.py runserver` or `flask run`. In a test, pass the service to TestClient. The test "
                "clients of Django and Flask need the fixture synod_cell, or synod.testing.CellFixture."
            )

    def wraps(self, app: object) -> bool:
        """Return whether this is the service's application. All handlers of Django serve the same project."""
        django = getattr(sys.modules.get("django.core.handlers.base"), "BaseHandler", ())
        if isinstance(app, django) and self._sessions() is not None:  # even if a wrapper hides the handler
            return True
        return any(one is app or (isinstance(one, django) and isinstance(app, django)) for one in layers(self._app))

    def serve_test(self, scope: Scope, receive: Receive, send: Send) -> Future[None]:
        """Serve the request of a test client that has no event loop. The first request starts the instance."""

        async def serve() -> None:
            await self._serve(scope, receive, send)

        if not self._keys.is_decided:
            routes_of(self._app)  # imports views and middleware, whose declarations would end the event loop
        loop = self._access.test_loop
        if loop is not running_loop():
            platform.result_of(Context().run(asyncio.run_coroutine_threadsafe, self._lifecycle.joined(), loop))
        return asyncio.run_coroutine_threadsafe(serve(), loop)


def _engine_of(instance: LocalInstance) -> Engine:
    instance.check_process()
    assert instance.tables is not None
    return instance.tables.engine
