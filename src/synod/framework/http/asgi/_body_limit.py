"""Determines the size limit for the body of a write.

synod reads the whole body before the application sees the request, so the application's own limit would come too late.
This module finds that limit in Starlette, FastAPI and Litestar applications, so that synod can apply it first.

The limit is `max_body_size` in Starlette and FastAPI, and `request_max_body_size` in Litestar.
`Service(max_body_bytes=...)` can lower it. A request with a `Content-Length` gets 413 before its body is uploaded, and
any other when the body reaches the limit. Requests without a key are streamed to the application, and synod does not
limit their size.
"""

import re
import sys
from collections.abc import Iterable, Mapping
from typing import Any, Final

from synod.base import UserError

BODY_BYTES_MAX: Final = 1 << 30
"""The limit when neither the service nor the application sets one."""

_DEPTH_MAX: Final = 100
"""Ends the search in an application whose layers refer to each other."""

_LITESTAR_PARAMETER: Final = re.compile(r"\{\w+:(\w+)\}")


def checked_limit(max_body_bytes: object) -> int | None:
    """Return the argument `max_body_bytes` if it is valid.

    Raises:
        UserError: it is not.
    """
    if max_body_bytes is None or (type(max_body_bytes) is int and max_body_bytes >= 0):
        return max_body_bytes
    raise UserError(f"max_body_bytes must be a non-negative integer or None, got {max_body_bytes!r}")


def body_limit(app: object, scope: Mapping[str, Any], configured: int | None) -> int:
    """Return the maximum size in bytes of the body of a request.

    Args:
        app: the application that will handle the request.
        scope: the request.
        configured: the service's `max_body_bytes`.
    """
    path, root = scope["path"], scope.get("root_path", "")
    own = _limit_of_route(app, scope["method"], path.removeprefix(root) if path.startswith(f"{root}/") else path)
    return min((limit for limit in (own, configured) if limit is not None), default=BODY_BYTES_MAX)


def _limit_of_route(app: Any, method: str, path: str) -> int | None:  # noqa: ANN401 -- any ASGI application
    """Follow a request through middleware, routers and mounts. As in Starlette, the innermost limit wins."""
    limit = None
    for _ in range(_DEPTH_MAX):
        declared = _declared_by(app)
        limit = limit if declared is None else declared
        if hasattr(app, "path_regex") or not hasattr(app, "routes"):  # a route or a middleware
            app = getattr(app, "app", None)
            if app is None:
                break
        elif hasattr(app, "request_max_body_size"):
            return _litestar_limit(app.routes, method, path)
        elif (found := _match(app.routes, method, path)) is not None:
            app, path = found
        else:
            return None  # a redirect, or routing that is unknown here: the route may allow more than its router
    return limit


def _declared_by(layer: object) -> int | None:
    """Return the limit that one layer of a Starlette or FastAPI application sets."""
    limits = [
        getattr(layer, "max_body_size", None),
        *(getattr(each, "kwargs", {}).get("max_body_size") for each in getattr(layer, "user_middleware", ())),
        getattr(getattr(layer, "middleware_stack", None), "max_body_size", None),
    ]
    return next((limit for limit in reversed(limits) if isinstance(limit, int)), None)


def _match(routes: Iterable[Any], method: str, path: str) -> tuple[object, str] | None:
    """Return the first route or mount that takes a request, and the rest of the path."""
    unfold = getattr(sys.modules.get("fastapi.routing"), "iter_route_contexts", iter)  # opens included routers
    for route in unfold(routes):
        pattern = getattr(route, "path_regex", None)
        found = None if pattern is None else pattern.match(path)
        if found and method in (getattr(route, "methods", None) or (method,)):
            return route, f"/{found.groupdict().get('path', '')}"
    return None


def _litestar_limit(routes: Iterable[Any], method: str, path: str) -> int | None:
    """Return the largest limit among the handlers that may take a request."""
    limits = []
    for route in routes:
        parts = _LITESTAR_PARAMETER.split(route.path)
        parts[::2] = map(re.escape, parts[::2])
        parts[1::2] = [".*" if kind == "path" else "[^/]+" for kind in parts[1::2]]
        if re.fullmatch("".join(parts), path.rstrip("/") or "/"):
            handlers = getattr(route, "route_handlers", ())
            limits += [each.resolve_request_max_body_size() for each in handlers if method in each.http_methods]
    return None if None in limits else max(limits, default=None)
