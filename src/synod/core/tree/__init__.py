"""The replicated state machine: znodes, sessions, watches, ACLs, and the layout of a batch.

It is pure and deterministic: no I/O, clock or randomness. Equal batches in equal order give equal states and equal
replies on every replica, whatever bytes a client sent.

Read `_batch` first (the content of a slot of the log), then `_tree` (how it is applied and read) and `_state` (the one
place through which every change goes).
"""

from __future__ import annotations

from synod.wire import VALUE_BYTES_MAX

from ._acl import SUPER, X509, X509_LEVEL, permits_read
from ._batch import (
    FEATURE_LEVEL,
    PASSWORD_HASH_BYTES,
    PROPOSER_LEVEL,
    UnknownCommand,
    encode_addresses,
    encode_attach,
    encode_auth,
    encode_awake,
    encode_batch,
    encode_create_session,
    encode_digest_now,
    encode_expire,
    encode_group,
    encode_opening,
    encode_proposer,
    encode_raise,
    encode_silent,
    encode_slice,
    encode_slice_of,
    group_header,
    slice_owner,
    void_attach,
)
from ._fast_paths import Tree
from ._limits import ACL_ENTRIES_MAX, IDENTITIES_MAX, ZOOKEEPER_LEVEL
from ._lost_locks import Loss
from ._members import Addresses
from ._reads import READ_BYTES
from ._scanner import int32_at, three_int32_at
from ._session import Session
from ._snapshot import Summary, summarize
from ._tree import Sink
from ._watches import NO_ZXID
from ._znode import Znode, ttl_of

__all__ = [
    "ACL_ENTRIES_MAX",
    "FEATURE_LEVEL",
    "IDENTITIES_MAX",
    "NO_ZXID",
    "PASSWORD_HASH_BYTES",
    "PROPOSER_LEVEL",
    "READ_BYTES",
    "SUPER",
    "VALUE_BYTES_MAX",
    "X509",
    "X509_LEVEL",
    "ZOOKEEPER_LEVEL",
    "Addresses",
    "Loss",
    "Session",
    "Sink",
    "Summary",
    "Tree",
    "UnknownCommand",
    "Znode",
    "encode_addresses",
    "encode_attach",
    "encode_auth",
    "encode_awake",
    "encode_batch",
    "encode_create_session",
    "encode_digest_now",
    "encode_expire",
    "encode_group",
    "encode_opening",
    "encode_proposer",
    "encode_raise",
    "encode_silent",
    "encode_slice",
    "encode_slice_of",
    "group_header",
    "int32_at",
    "permits_read",
    "slice_owner",
    "summarize",
    "three_int32_at",
    "ttl_of",
    "void_attach",
]
