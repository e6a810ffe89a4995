"""The types of the ASGI interface, the path and header that synod reserves, and the HTTP methods that only read."""

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

type Message = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[Message]]

type Scope = MutableMapping[str, Any]
type Send = Callable[[Message], Awaitable[None]]
type App = Callable[[Scope, Receive, Send], Awaitable[None]]

READY_PATH: Final = "/.synod/ready"
"""Responds with 200 while this instance has its keys, else 503: for a load balancer's or Kubernetes' check."""

LOAD_HEADER: Final = "endpoint-load-metrics"

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})  # RFC 9110 s9.2.1


def writes_by_method(scope: Scope) -> bool:
    """Whether the request's method may change something."""
    return scope["method"] not in SAFE_METHODS
