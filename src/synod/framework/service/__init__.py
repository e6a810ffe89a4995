"""The request framework: registration, discovery, middleware, HTTP transport, DistributedSystem.

Connects the cell (through `client` and `recipes`) with `balance`, and does not depend on replicas. Start with `_system`,
the simplest interface; `_asgi` and `_transport` are the parts for HTTP services.
"""

from __future__ import annotations

from .asgi import LOAD_HEADER, TOKEN_HEADER, LoadMeter, LoadReports, format_report, parse_report, writes_by_method
from .owned_keys import PIPE as SUPERVISOR_PIPE
from .owned_keys import (
    CallFailed,
    KeyedFunction,
    RouteKey,
    Service,
    django_test_keys,
    internal_ports_of,
    supervisor,
    with_true_end,
)
from .request_locks import (
    LOCKS,
    NAMESPACE_DEFAULT,
    AsyncDistributedSystem,
    DistributedSystem,
    KeyedRequests,
    KeyLock,
    NodeError,
    NodeFailed,
    NodeLost,
    NodeRefused,
    NodeUnreachable,
    Registration,
    Request,
    RequestOutcome,
    fencing_token,
    key_name,
    lock_path,
)
from .routes import Keyed, creates, unkeyed, writes
from .transport import SERVICES, Discovery, Transport, http_module, service_path

__all__ = [
    "LOAD_HEADER",
    "LOCKS",
    "NAMESPACE_DEFAULT",
    "SERVICES",
    "SUPERVISOR_PIPE",
    "TOKEN_HEADER",
    "AsyncDistributedSystem",
    "CallFailed",
    "Discovery",
    "DistributedSystem",
    "KeyLock",
    "Keyed",
    "KeyedFunction",
    "KeyedRequests",
    "LoadMeter",
    "LoadReports",
    "NodeError",
    "NodeFailed",
    "NodeLost",
    "NodeRefused",
    "NodeUnreachable",
    "Registration",
    "Request",
    "RequestOutcome",
    "RouteKey",
    "Service",
    "Transport",
    "creates",
    "django_test_keys",
    "fencing_token",
    "format_report",
    "http_module",
    "internal_ports_of",
    "key_name",
    "lock_path",
    "parse_report",
    "service_path",
    "supervisor",
    "unkeyed",
    "with_true_end",
    "writes",
    "writes_by_method",
]
