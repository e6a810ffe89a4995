"""Keeps the work that a transaction submits to a thread pool inside that transaction.

`run_in_executor` and `ThreadPoolExecutor.submit` pass no context on, so a function would commit alone there, and no commit
would check a read.
"""

from contextvars import copy_context
from typing import Final

from synod.framework.tables import Nesting
from synod.runtime.thread_pools import Values, pass_to_executor_jobs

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


def adapt_thread_pools() -> None:
    """Pass transactions on from now on, in the whole process. Nothing changes outside a transaction."""
    pass_to_executor_jobs(_transaction_of_caller)


def _transaction_of_caller() -> Values:
    values = [(variable, value) for variable, value in copy_context().items() if variable.name in _VARIABLES]
    has_table_transaction = any(isinstance(value, Nesting) for _, value in values)  # of any service
    if CURRENT_ATTEMPT.get() is None and not has_table_transaction:
        return ()
    return values
