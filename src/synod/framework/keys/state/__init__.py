"""The state of one key during a request (`_key_state`), and writes that share a commit (`_pipeline`)."""

from __future__ import annotations

from ._key_state import KeyState, renew_state, send_call, set_state, state, state_of_write, without_state
from ._pipeline import Pipelines, Stage

__all__ = [
    "KeyState",
    "Pipelines",
    "Stage",
    "renew_state",
    "send_call",
    "set_state",
    "state",
    "state_of_write",
    "without_state",
]
