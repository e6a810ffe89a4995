"""Recognizes the retry of a request or a call, and finds what its first attempt returned. Start with `_idempotency`."""

from __future__ import annotations

from ._call_ids import CHANGED, CURRENT_CALLS, UNDONE, CallId, CallIds, current_calls
from ._idempotency import idempotency_key_of, ids_of
from ._stored_response import (
    BODY_BYTES_MAX,
    RESULT_BYTES_MAX,
    Fingerprint,
    Record,
    fingerprint_of,
    record_of,
    without_response,
)
from ._stored_result import earlier_result, with_later_changes

__all__ = [
    "BODY_BYTES_MAX",
    "CHANGED",
    "CURRENT_CALLS",
    "RESULT_BYTES_MAX",
    "UNDONE",
    "CallId",
    "CallIds",
    "Fingerprint",
    "Record",
    "current_calls",
    "earlier_result",
    "fingerprint_of",
    "idempotency_key_of",
    "ids_of",
    "record_of",
    "with_later_changes",
    "without_response",
]
