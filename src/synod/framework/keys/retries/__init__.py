"""Recognizes the retry of a call, and finds what its first attempt returned. Start with `_call_ids`."""

from __future__ import annotations

from ._automatic_keys import AutomaticKey, AutomaticKeys, hide_automatic_key, is_repeatable
from ._call_ids import CHANGED, CURRENT_CALLS, CallId, CallIds, current_calls
from ._read_results import ReadsFirst
from ._refusal import UNDONE
from ._separate_commits import UNKEYED_CHANGES, SeparateCommits, changed_keys, note_changed_keys, reporting_keys
from ._stored_result import earlier_result, renew, with_later_changes

__all__ = [
    "CHANGED",
    "CURRENT_CALLS",
    "UNDONE",
    "UNKEYED_CHANGES",
    "AutomaticKey",
    "AutomaticKeys",
    "CallId",
    "CallIds",
    "ReadsFirst",
    "SeparateCommits",
    "changed_keys",
    "current_calls",
    "earlier_result",
    "hide_automatic_key",
    "is_repeatable",
    "note_changed_keys",
    "renew",
    "reporting_keys",
    "with_later_changes",
]
