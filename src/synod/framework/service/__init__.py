"""The request framework: registration, discovery, middleware, HTTP transport, DistributedSystem.

Connects the cell (through `client` and `recipes`) with `balance`, and does not depend on replicas. Start with `_system`,
the simplest interface; `_asgi` and `_transport` are the parts for HTTP services.
"""

from __future__ import annotations

from ._asgi import KeyedRequests, LoadReports, writes_by_method
from ._discovery import Discovery
from ._django_tests import django_test_keys
from ._end import with_true_end
from ._entry import SERVICES, service_path
from ._functions import CallFailed, KeyedFunction
from ._http import TOKEN_HEADER, http_module
from ._keys import LOCKS, NAMESPACE_DEFAULT, key_name, lock_path
from ._load import LOAD_HEADER, LoadMeter, format_report, parse_report
from ._locks import KeyLock
from ._marks import Keyed, creates, unkeyed, writes
from ._member_options import internal_ports_of
from ._registration import Registration
from ._sender import NodeError, NodeFailed, NodeLost, NodeRefused, NodeUnreachable
from ._service import Service
from ._service_keys import RouteKey
from ._supervised import PIPE as SUPERVISOR_PIPE
from ._supervised import supervisor
from ._system import AsyncDistributedSystem, DistributedSystem, Request, RequestOutcome, fencing_token
from ._transport import Transport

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
