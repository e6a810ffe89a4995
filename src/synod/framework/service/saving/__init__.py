"""Runs a handler in a transaction, and commits before its response is sent.

    `_table_saver`     opens the transaction of a write, or replays the response that a retry has stored
    `_storage`         calls the handler
    `_response`        holds the response back, and saves what `_decision` says
    `_table_attempt`   commits, rolls back, or restarts the handler

`framework.service.keys` has another `Saver` and another `Attempt`, and shares the rest.
"""

lazy from ._decision import REPEAT_ELSEWHERE
lazy from ._errors import problem_of
lazy from ._response import SavingResponse, current_response
lazy from ._saver import Saver
lazy from ._storage import Storage, begin_delivery, respond_as_delivered
lazy from ._table_reads import read_tables
lazy from ._table_saver import TableSaver

__all__ = [
    "REPEAT_ELSEWHERE",
    "Saver",
    "SavingResponse",
    "Storage",
    "TableSaver",
    "begin_delivery",
    "current_response",
    "problem_of",
    "read_tables",
    "respond_as_delivered",
]
