"""Recognizes the retry of a call, and finds what its first attempt returned. Start with `_call_ids`."""

lazy from ._automatic_keys import AutomaticKeys
lazy from ._call_ids import CHANGED, CallIds, current_calls
lazy from ._call_record import KeyedRecord
lazy from ._read_results import reporting_key

__all__ = [
    "CHANGED",
    "AutomaticKeys",
    "CallIds",
    "KeyedRecord",
    "current_calls",
    "reporting_key",
]
