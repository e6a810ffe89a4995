"""Finds code around a service that may handle a write itself, and so without a stored response.

Middleware and dispatchers look alike from outside. So only known classes are trusted, and not their subclasses.
"""

import sys
from collections.abc import Iterator
from typing import Any, Final

from ._types import SAFE_METHODS

_APPLICATIONS: Final = frozenset({"starlette.Starlette", "fastapi.FastAPI"})
_ROUTERS: Final = frozenset({"starlette.Router", "fastapi.APIRouter"})
_ROUTES: Final = frozenset({"starlette.Route", "fastapi.APIRoute"})
_WITHOUT_WRITES: Final = frozenset({"starlette.StaticFiles", "starlette.WebSocketRoute", "fastapi.APIWebSocketRoute"})
_WRAPPERS: Final = frozenset(
    {
        "starlette.CORSMiddleware",
        "starlette.GZipMiddleware",
        "starlette.Host",
        "starlette.HTTPSRedirectMiddleware",
        "starlette.Mount",
        "starlette.SessionMiddleware",
        "starlette.TrustedHostMiddleware",
        "uvicorn.ProxyHeadersMiddleware",
    }
)
"""These pass a request to their `app`, or respond without changing anything."""


def bypasses_of(service: object, *, inside: Any) -> Iterator[str]:  # noqa: ANN401 -- any application
    """Name each part of an outer application that may handle a write in place of the service."""
    waiting, seen = [inside], {id(service): service}
    while waiting:
        part = waiting.pop(0)
        if part is None or id(part) in seen:
            continue
        seen[id(part)] = part  # the reference keeps its id from being reused
        kind = _name_of(type(getattr(part, "original_route", part)))
        if kind in _WRAPPERS:
            waiting.append(part.app)
        elif kind in _APPLICATIONS:
            middleware = (_name_of(each.cls) for each in part.user_middleware)
            yield from (name for name in middleware if name not in _WRAPPERS)
            waiting.append(part.router)
        elif kind in _ROUTERS:
            waiting += _parts_of(part)
        elif kind in _ROUTES:
            if not part.methods or not SAFE_METHODS.issuperset(part.methods):
                yield f"the route {part.path}"
        elif kind not in _WITHOUT_WRITES:
            yield _name_of(part)


def _parts_of(router: Any) -> list[object]:  # noqa: ANN401 -- the framework's router
    """Return a router's routes, with those of included routers, and any middleware or default handler that it was given."""
    unfold = getattr(sys.modules.get("fastapi.routing"), "iter_route_contexts", iter)
    hooks = router.default, getattr(router, "middleware_stack", None)
    return [*unfold(router.routes), *(hook for hook in hooks if getattr(hook, "__self__", None) is not router)]


def _name_of(part: Any) -> str:  # noqa: ANN401 -- a class, a function or an instance
    named = part if hasattr(part, "__qualname__") else type(part)
    return f"{str(named.__module__).partition('.')[0]}.{named.__qualname__}"
