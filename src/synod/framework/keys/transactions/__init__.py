"""x"""

from __future__ import annotations

from ._attempt import KeyedAttempt, StatefulHandler
from ._borrowing import Borrower
from ._held_keys import PATIENCE_S, HeldKeys
from ._lending import Hold, lend, lend_to_peer
from ._savepoint import CURRENT, OwnKey, Savepoint, current_savepoint, note_state_read

__all__ = [
    "CURRENT",
    "PATIENCE_S",
    "Borrower",
    "HeldKeys",
    "Hold",
    "KeyedAttempt",
    "OwnKey",
    "Savepoint",
    "StatefulHandler",
    "current_savepoint",
    "lend",
    "lend_to_peer",
    "note_state_read",
]
