"""Loads a request's state before the application runs, and saves it before the response. Start with `_stateful`."""

from __future__ import annotations

from ._decision import REPEAT_ELSEWHERE
from ._errors import problem_of
from ._response import BODY, CURRENT_RESPONSE, START, SavingResponse, current_response
from ._table_reads import read_tables
from ._view_failure import ViewFailure

__all__ = [
    "BODY",
    "CURRENT_RESPONSE",
    "REPEAT_ELSEWHERE",
    "START",
    "SavingResponse",
    "ViewFailure",
    "current_response",
    "problem_of",
    "read_tables",
]
