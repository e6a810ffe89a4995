"""Takes a write to the owner of its key, and runs it there. Start with `_loops`, then `_steps`."""

lazy from ._failures import FAILURES, respond_to_failure
lazy from ._loops import plain_write, serve_write, storage_of, stored_call_write
lazy from ._response_guard import with_connection_close
lazy from ._unprotected import UnprotectedWrites, run_without_key

__all__ = [
    "FAILURES",
    "UnprotectedWrites",
    "plain_write",
    "respond_to_failure",
    "run_without_key",
    "serve_write",
    "storage_of",
    "stored_call_write",
    "with_connection_close",
]
