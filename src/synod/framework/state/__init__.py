"""State per key: a JSON object that is loaded before a request's handler runs, and saved before its response is sent.

    subject                                              module
    ---------------------------------------------------  ---------------------------
    one request's state, and `synod.state()`             `_key_state`
    what a store must provide                            `_store`
    state in the cell, and why it is safe                `_cell_store`
    its znodes and their quotas                          `_layout`, `_quotas`
    the deletion of stored responses                     `_reaper`
    which values are valid state                         `_encoding`

This package knows nothing of HTTP. `Service` and `DistributedSystem` decide when to load and when to save.
"""

from __future__ import annotations

from ._cell_store import CellStore
from ._encoding import STATE_BYTES_MAX, encode
from ._key_state import KeyState, state, without_state
from ._layout import Layout
from ._options import StateOptions, open_store, options_of
from ._quotas import Quotas, Usage
from ._store import EMPTY, RESPONSE_KEPT_S, Entry, Holder, RequestId, Store

__all__ = [
    "EMPTY",
    "RESPONSE_KEPT_S",
    "STATE_BYTES_MAX",
    "CellStore",
    "Entry",
    "Holder",
    "KeyState",
    "Layout",
    "Quotas",
    "RequestId",
    "StateOptions",
    "Store",
    "Usage",
    "encode",
    "open_store",
    "options_of",
    "state",
    "without_state",
]
