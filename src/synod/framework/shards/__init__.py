"""Ownership of keys: which instance of a service may run the writes to a key, without asking the cell for each write.

Keys are grouped into *shards*. The lock of a shard, in the cell, says which instance owns it; a table, written by one
elected instance, says which should. Start with `_run`, the view that a request has of its key. `_templates` finds the key
of a request, `_table` the shard of a key and its owner, and `_planner` changes the table when instances come and go.
"""

from __future__ import annotations

from ._creation import CREATION_KEY, creation_key, is_creation_key
from ._directory import ROOT, Directory, Settings
from ._drain import DRAINS, Drain
from ._failure_detector import SILENT_S, ProbeResult
from ._instances import Instance
from ._key_turn import (
    NO_IDS,
    RUN_S,
    WAIT_S,
    CallerLeft,
    Elsewhere,
    KeyBusy,
    KeyTurn,
    RunCancelled,
    RunElsewhere,
    RunIds,
)
from ._ownership import Ownership
from ._planner import Planner, plan
from ._queue import Busy, Holder
from ._run import Run, current_run, run_if_any, without_run
from ._stalls import Stalls
from ._table import Table, UnreadableTable, count_for, shard_of
from ._templates import KEY_BYTES_MAX, TYPES, KeyRules, KeyTooLong

__all__ = [
    "CREATION_KEY",
    "DRAINS",
    "KEY_BYTES_MAX",
    "NO_IDS",
    "ROOT",
    "RUN_S",
    "SILENT_S",
    "TYPES",
    "WAIT_S",
    "Busy",
    "CallerLeft",
    "Directory",
    "Drain",
    "Elsewhere",
    "Holder",
    "Instance",
    "KeyBusy",
    "KeyRules",
    "KeyTooLong",
    "KeyTurn",
    "Ownership",
    "Planner",
    "ProbeResult",
    "Run",
    "RunCancelled",
    "RunElsewhere",
    "RunIds",
    "Settings",
    "Stalls",
    "Table",
    "UnreadableTable",
    "count_for",
    "creation_key",
    "current_run",
    "is_creation_key",
    "plan",
    "run_if_any",
    "shard_of",
    "without_run",
]
