"""Loads a request's state before the application runs, and saves it before the response. Start with `_stateful`."""

from __future__ import annotations

from ._decision import REPEAT_ELSEWHERE
from ._response import current_response
from ._stateful import StatefulApp
from ._table_reads import read_tables

__all__ = ["REPEAT_ELSEWHERE", "StatefulApp", "current_response", "read_tables"]
