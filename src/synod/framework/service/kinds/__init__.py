"""A `Write`, which every other folder serves, and its form as an HTTP request. Start with `_write`."""

lazy from ._http import LEND_PATH, LOAN_HEADER, SENT_PREFIX, is_request, received, scope_for_owner
lazy from ._write import PATIENCE_S, Handler, LoanRequest, Write

__all__ = [
    "LEND_PATH",
    "LOAN_HEADER",
    "PATIENCE_S",
    "SENT_PREFIX",
    "Handler",
    "LoanRequest",
    "Write",
    "is_request",
    "received",
    "scope_for_owner",
]
