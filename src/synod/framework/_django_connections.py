"""Renews Django's database connections around a job, a task or a worker's handler, as Django does around a request.

Django keeps a connection for each thread, and checks it only when a request begins or ends. Any other thread would keep a
broken connection forever, such as after a restart of the database.
"""

import contextlib
import importlib
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final

from synod.runtime.contexts import uninherited

_log = logging.getLogger("synod")

DJANGO_DB_MODULE: Final = "django.db"
"""A process that does not have this module in `sys.modules` has no connections of Django."""

_opened: Final[ContextVar[set[str] | None]] = uninherited(ContextVar("synod_django_connections", default=None))
"""The aliases of the databases to which the current coroutine has connected."""


def with_fresh_connections(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a plain function or a coroutine function, so that it gets no outdated connection. This needs Django."""

    async def run_async(*args: object, **kwargs: object) -> object:
        async with _own_query_thread():
            return await function(*args, **kwargs)

    def run(*args: object, **kwargs: object) -> object:
        _close_old_connections()
        try:
            return function(*args, **kwargs)
        finally:
            _close_old_connections()

    return run_async if inspect.iscoroutinefunction(function) else run


def _close_old_connections() -> None:
    if importlib.import_module("django.conf").settings.configured:  # a library may merely have imported Django
        with _logging_failure():
            importlib.import_module(DJANGO_DB_MODULE).close_old_connections()


@contextlib.asynccontextmanager
async def _own_query_thread() -> AsyncIterator[None]:
    """Give the queries of a coroutine their own thread. Coroutines that shared one would close each other's connection."""
    sync = importlib.import_module("asgiref.sync")
    importlib.import_module("django.db.backends.signals").connection_created.connect(_note_connection)  # idempotent
    aliases: set[str] = set()
    async with sync.ThreadSensitiveContext():
        try:
            with _opened.set(aliases):
                yield
        finally:
            if aliases:  # otherwise, closing would start a thread for nothing
                with _logging_failure():
                    await sync.sync_to_async(importlib.import_module(DJANGO_DB_MODULE).connections.close_all)()


def _note_connection(connection: Any, **_: object) -> None:  # noqa: ANN401 -- an object of Django
    if (aliases := _opened.get()) is not None:
        aliases.add(connection.alias)


@contextlib.contextmanager
def _logging_failure() -> Iterator[None]:
    """A failure to close a connection must not replace the outcome of the user's function."""
    try:
        yield
    except Exception:  # noqa: BLE001 -- a driver may raise anything
        _log.exception("could not close Django's database connections")
