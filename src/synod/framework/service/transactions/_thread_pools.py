"""Keeps the work that a transaction submits to a thread pool inside that transaction.

`run_in_executor` and `ThreadPoolExecutor.submit` pass no context on, so a function would commit alone there, and no commit
would check a read. Only synod's own context variables are passed on, because those of a framework may stand for a connection of
one thread. A `threading.Thread` stays outside, because it may serve other code long after the transaction.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from typing import Any, Final

from synod.framework.tables import Nesting

from ._attempt import CURRENT_ATTEMPT

_VARIABLES: Final = frozenset(
    {
        "synod_run",
        "synod_state",
        "synod_calls",
        "synod_tables",
        "synod_sent_call",
        "synod_savepoint",
        "synod_sql",
        CURRENT_ATTEMPT.name,
    }
)


@functools.cache
def adapt_thread_pools() -> None:
    """Patch the standard library's pool, once for the whole process. Nothing changes outside a transaction."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_joined(
        pool: ThreadPoolExecutor, work: Callable[..., Any], /, *args: object, **kwargs: object
    ) -> Future[Any]:
        values = [(variable, value) for variable, value in copy_context().items() if variable.name in _VARIABLES]
        has_table_transaction = any(isinstance(value, Nesting) for _, value in values)  # of any service
        if CURRENT_ATTEMPT.get() is None and not has_table_transaction:
            return submit(pool, work, *args, **kwargs)

        def joined() -> object:
            tokens = [variable.set(value) for variable, value in values]
            try:
                return work(*args, **kwargs)
            finally:
                for token in tokens:
                    token.var.reset(token)

        return submit(pool, joined)

    ThreadPoolExecutor.submit = submit_joined  # type: ignore[method-assign, assignment]  # executors have no hook
