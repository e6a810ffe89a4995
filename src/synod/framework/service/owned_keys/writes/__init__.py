"""Takes a write to the owner of its key, and runs it there. Start with `_keyed_write`."""

from __future__ import annotations

from ._edge_write import edge_write
from ._keyed_write import keyed_write
from ._response_guard import with_connection_close
from ._unprotected import UnprotectedWrites, run_without_key

__all__ = ["UnprotectedWrites", "edge_write", "keyed_write", "run_without_key", "with_connection_close"]
