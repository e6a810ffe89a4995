"""The lock on a key, as both `DistributedSystem` and `KeyedRequests` take it.

`_lock_paths` finds a key's lock, and `_timed_locks` limits the waits for it.
"""

lazy from ._lock_paths import LOCKS, MARKER, NAMESPACE_DEFAULT, Key, key_bytes, key_name, key_text, lock_path
lazy from ._timed_locks import (
    REQUEST_LOCK,
    TRY_S,
    acquire_in_time,
    queue_of,
    release_in_time,
    running_under,
    token_of_holder,
)

__all__ = [
    "LOCKS",
    "MARKER",
    "NAMESPACE_DEFAULT",
    "REQUEST_LOCK",
    "TRY_S",
    "Key",
    "acquire_in_time",
    "key_bytes",
    "key_name",
    "key_text",
    "lock_path",
    "queue_of",
    "release_in_time",
    "running_under",
    "token_of_holder",
]
