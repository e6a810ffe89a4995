"""The write that the calling code is part of. A service starts a `Run` for it, and the packages below find that in the context.

to see                                                     read
---------------------------------------------------------  ------------------------------------
a run, and how code finds the current one                  `_run`, `_turn`
what a run's outside effects and its response wait for     `_gate`, `_block_status`
the keys that synod generates, and how messages name them  `_creation`, `_generated_keys`, `_shown_names`
"""

lazy from ._block_status import UNSETTLED_BLOCKS, BlockStatus
lazy from ._creation import CREATION_KEY, creation_key, is_creation_key, is_resource_key
lazy from ._gate import Gate
lazy from ._generated_keys import AUTOMATIC_KEY_PREFIX, GENERATED_KEY_PREFIX, published
lazy from ._run import CURRENT_RUN, Run, current_gate, current_run, run_if_any, without_run
lazy from ._shown_names import shown_key, shown_run

__all__ = [
    "AUTOMATIC_KEY_PREFIX",
    "CREATION_KEY",
    "CURRENT_RUN",
    "GENERATED_KEY_PREFIX",
    "UNSETTLED_BLOCKS",
    "BlockStatus",
    "Gate",
    "Run",
    "creation_key",
    "current_gate",
    "current_run",
    "is_creation_key",
    "is_resource_key",
    "published",
    "run_if_any",
    "shown_key",
    "shown_run",
    "without_run",
]
