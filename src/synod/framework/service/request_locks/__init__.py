"""The request locks of services."""

from __future__ import annotations

from ._dispatch import Request, RequestOutcome
from ._keyed_requests import KeyedRequests
from ._lock_paths import LOCKS, NAMESPACE_DEFAULT, key_name, lock_path
from ._locks import KeyLock
from ._registration import Registration
from ._sender import NodeError, NodeFailed, NodeLost, NodeRefused, NodeUnreachable
from ._system import AsyncDistributedSystem, DistributedSystem, fencing_token

__all__ = [
    "LOCKS",
    "NAMESPACE_DEFAULT",
    "AsyncDistributedSystem",
    "DistributedSystem",
    "KeyLock",
    "KeyedRequests",
    "NodeError",
    "NodeFailed",
    "NodeLost",
    "NodeRefused",
    "NodeUnreachable",
    "Registration",
    "Request",
    "RequestOutcome",
    "fencing_token",
    "key_name",
    "lock_path",
]
