"""Recognizes the retry of a request or a call, and finds what its first attempt returned. Start with `_idempotency`."""

from __future__ import annotations

from ._automatic_keys import AutomaticKey, AutomaticKeys, hide_automatic_key, is_repeatable
from ._call_ids import CHANGED, CURRENT_CALLS, CallId, CallIds, current_calls
from ._idempotency import idempotency_key_of, ids_of
from ._lifetime import request_id
from ._refusal import UNDONE
from ._retry_record import RetryRecord
from ._sent_writes import SentWrites
from ._separate_commits import UNKEYED_CHANGES, SeparateCommits, changed_keys, note_changed_keys, reporting_keys
from ._stored_response import (
    BODY_BYTES_MAX,
    RESULT_BYTES_MAX,
    Fingerprint,
    StoredResponse,
    record_of,
    without_response,
)

__all__ = [
    "BODY_BYTES_MAX",
    "CHANGED",
    "CURRENT_CALLS",
    "RESULT_BYTES_MAX",
    "UNDONE",
    "UNKEYED_CHANGES",
    "AutomaticKey",
    "AutomaticKeys",
    "CallId",
    "CallIds",
    "Fingerprint",
    "RetryRecord",
    "SentWrites",
    "SeparateCommits",
    "StoredResponse",
    "changed_keys",
    "current_calls",
    "hide_automatic_key",
    "idempotency_key_of",
    "ids_of",
    "is_repeatable",
    "note_changed_keys",
    "record_of",
    "reporting_keys",
    "request_id",
    "without_response",
]
