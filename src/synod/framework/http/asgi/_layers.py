"""Inspects the application that a `Service` wraps, which may be hidden behind layers of middleware."""

import importlib
import inspect
import sys
from collections.abc import Iterator
from itertools import takewhile
from typing import Any, Final

from synod.base import UserError
from synod.runtime.annotations import signature_of
from synod.runtime.libraries import require

from ._problems import Problem
from ._types import Receive, Scope, Send

OWN_KEYS: Final = "__synod_keys__"
"""The attribute of an application that manages its own keys: a `synod.Service`."""

SERVES_WSGI: Final = "__synod_wsgi__"
"""The attribute of synod's own WSGI adapter. Behind another adapter no routes are read, since that would change keys."""

_DEFERRED: Final = "__synod_deferred__"

_LAYERS_MAX: Final = 100
"""Maximum depth of middleware. It ends the search in objects that have every attribute, such as mocks."""


def layers(app: object) -> Iterator[Any]:
    """Yield an application and, if it is middleware, what it wraps. A `Service` is the last layer."""
    for _ in range(_LAYERS_MAX):
        if app is None:
            return
        yield app
        if hasattr(app, OWN_KEYS):
            return
        by_protocol = getattr(app, "application_mapping", None)  # Channels
        inner = by_protocol.get("http") if isinstance(by_protocol, dict) else getattr(app, "app", None)
        if inner is None:
            inner = getattr(app, "application", None)  # Django's handler for static files
        app = None if inner is app else inner


def layer_with(app: object, attribute: str) -> Any:  # noqa: ANN401 -- any application
    """Return the outermost layer that has an attribute, or None."""
    return next((layer for layer in layers(app) if hasattr(layer, attribute)), None)


def is_django(app: object) -> bool:
    """Return whether an application is Django's ASGI handler."""
    module = sys.modules.get("django.core.handlers.asgi")
    if module is None:
        return False
    require("django", module, "ASGIHandler")
    return isinstance(app, module.ASGIHandler)


def deferring_django(app: Any) -> Any:  # noqa: ANN401 -- whatever the caller has passed
    """Call Django's `get_asgi_application`, but leave its middleware to `finish_django`, because that may import the service."""
    if app is not getattr(django := sys.modules.get("django.core.asgi"), "get_asgi_application", NotImplemented):
        return app
    sys.modules["django"].setup(set_prefix=False)
    handler = object.__new__(django.ASGIHandler)  # type: ignore[union-attr]  # `app` came from that module
    setattr(handler, _DEFERRED, True)
    return handler


def finish_django(handler: Any) -> None:  # noqa: ANN401 -- Django's
    """Load the middleware, if that was deferred."""
    if getattr(handler, _DEFERRED, False):
        type(handler).__init__(handler)
        delattr(handler, _DEFERRED)


def root_of(app: object) -> str:
    """Return the path that an application removes from its requests' paths, such as `FastAPI(root_path="/api")`.

    The application serves both `/api/items/5` and `/items/5`, which is what a proxy sends. So both have the same key.
    """
    roots = (
        importlib.import_module("django.conf").settings.FORCE_SCRIPT_NAME
        if is_django(layer)
        else getattr(layer, "root_path", "")
        for layer in takewhile(lambda layer: not hasattr(layer, SERVES_WSGI), layers(app))  # Flask's is a directory
    )
    script_name: str = getattr(layer_with(app, SERVES_WSGI), "script_name", "")
    return next((root.rstrip("/") for root in roots if root and isinstance(root, str)), script_name)


def mount_path_of(service: object, *, inside: object) -> str:
    """Return the path at which a Starlette or FastAPI application has mounted a service; empty if no mount leads to it."""
    return next((path for path, layer in mounted_layers(inside) if layer is service), "")


def mounted_layers(root: object) -> Iterator[tuple[str, Any]]:
    """Yield the layers of an application, and of those that Starlette or FastAPI has mounted in it, each with its path."""
    routing = sys.modules.get("starlette.routing")
    waiting, seen = [("", root)], set[int]()
    while waiting:
        path, app = waiting.pop(0)
        for layer in layers(app):
            yield path, layer
            if routing and id(layer) not in seen and isinstance(routes := getattr(layer, "routes", None), list):
                seen.add(id(layer))
                waiting += [(path + route.path, route.app) for route in routes if isinstance(route, routing.Mount)]


def is_wsgi(app: Any) -> bool:  # noqa: ANN401 -- whatever the caller has passed
    """Return whether an object is a WSGI application: a synchronous callable that takes exactly two arguments."""

    def accepts(count: int, *, follow_wrapped: bool = True) -> bool:
        try:
            signature_of(app, follow_wrapped=follow_wrapped).bind(*range(count))
        except TypeError, ValueError:
            return False
        return True

    if inspect.iscoroutinefunction(app) or inspect.iscoroutinefunction(type(app).__call__):
        return False
    return accepts(2) and accepts(2, follow_wrapped=False) and not (accepts(1) or accepts(3))


def check_application(app: Any) -> None:  # noqa: ANN401 -- whatever the caller has passed
    """Reject what a server could not call as an ASGI application.

    Raises:
        UserError: it is something else, such as an application factory.
    """
    try:
        signature_of(app, follow_wrapped=False).bind("scope", "receive", "send")
    except ValueError:
        pass  # compiled code has no signature
    except TypeError:
        raise UserError(
            f"{app!r} is not an ASGI application, which takes (scope, receive, send), nor a WSGI application, "
            "which takes (environ, start_response). If it is a factory, pass its result."
        ) from None


async def no_application(scope: Scope, _receive: Receive, send: Send) -> None:
    """Stand in for the application of a service that has only functions."""
    if scope["type"] != "http":
        raise UserError(f"this service has no application to handle the ASGI scope type {scope['type']}")
    await Problem(404, "this service has only functions, and no HTTP application").respond(send)
