"""Loads a request's state before the application runs, and saves it before the response. Start with `_stateful`."""

from __future__ import annotations

from ._decision import REPEAT_ELSEWHERE
from ._stateful import CALL_HEADER, StatefulApp

__all__ = ["CALL_HEADER", "REPEAT_ELSEWHERE", "StatefulApp"]
