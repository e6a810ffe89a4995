"""x"""

from __future__ import annotations

from ._functions import FunctionDecorator, KeyedFunction, new_call
from ._key_reads import KeyReads
from ._state_changes import StateChanges
from ._state_watch import RequestWatches, StateWatch
from ._view import View

__all__ = [
    "FunctionDecorator",
    "KeyReads",
    "KeyedFunction",
    "RequestWatches",
    "StateChanges",
    "StateWatch",
    "View",
    "new_call",
]
