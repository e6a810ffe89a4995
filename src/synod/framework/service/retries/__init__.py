"""Recognizes the retry of a request, and finds what its first attempt returned. Start with `_idempotency`."""

lazy from ._credentials import caller_of, fingerprint_of
lazy from ._idempotency import hide_automatic_key, ids_of
lazy from ._lifetime import Lifetime, request_id
lazy from ._request_calls import CURRENT_CALLS, NumberedCalls, RequestCalls
lazy from ._retry_record import RetryRecord
lazy from ._same_headers import HEADERS_HASH
lazy from ._sent_writes import SentWrites
lazy from ._stored_response import (
    BODY_BYTES_MAX,
    RECORD_BYTES_MAX,
    RESULT_BYTES_MAX,
    Fingerprint,
    StoredResponse,
    record_of,
    without_response,
)

__all__ = [
    "BODY_BYTES_MAX",
    "CURRENT_CALLS",
    "HEADERS_HASH",
    "RECORD_BYTES_MAX",
    "RESULT_BYTES_MAX",
    "Fingerprint",
    "Lifetime",
    "NumberedCalls",
    "RequestCalls",
    "RetryRecord",
    "SentWrites",
    "StoredResponse",
    "caller_of",
    "fingerprint_of",
    "hide_automatic_key",
    "ids_of",
    "record_of",
    "request_id",
    "without_response",
]
