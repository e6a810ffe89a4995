"""The state of one key during a request (`_key_state`), and writes that share a commit (`_pipeline`)."""

from __future__ import annotations

from ._key_state import KeyState, renew_state, saves_of, set_state, state, state_of_write
from ._pipeline import Pipelines, Stage

__all__ = [
    "KeyState",
    "Pipelines",
    "Stage",
    "renew_state",
    "saves_of",
    "set_state",
    "state",
    "state_of_write",
]
