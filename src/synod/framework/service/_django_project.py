"""Decides whether a service stores Django's sessions: the settings must choose the engine, and the service must serve the project.

A function or an unknown class hides what it wraps, so such an application counts as Django, unless `ASGI_APPLICATION` names
another service. Other services of the process must not get the table, because it would turn their writes into transactions.
"""

import importlib
import os
import sys
from collections.abc import Iterator
from typing import Any, Final

from synod.framework.http.asgi import OWN_KEYS, layers, no_application

_ENGINE: Final = "synod.django.sessions"


def needs_session_table(service: object, app: object, *, is_loaded: bool) -> bool:
    """Return whether a service needs the table. `is_loaded` is false while the project's modules may still be importing."""
    return _may_serve_django(service, app) and _is_engine_chosen(is_loaded=is_loaded)


def named_service() -> object:
    """Return the service in the setting `ASGI_APPLICATION`, or None. This imports nothing."""
    settings = _settings()
    if settings is None or not settings.configured:
        return None
    module, _, name = str(getattr(settings, "ASGI_APPLICATION", "")).rpartition(".")
    return next(
        (layer for layer in layers(getattr(sys.modules.get(module), name, None)) if hasattr(layer, OWN_KEYS)), None
    )


def shows_django(app: object) -> bool:
    """Return whether Django's handler can be found in an application."""
    handler = getattr(sys.modules.get("django.core.handlers.base"), "BaseHandler", ())
    return any(isinstance(inner, handler) for inner in _innermost(app, set()))


def _may_serve_django(service: object, app: object) -> bool:
    if _settings() is None:
        return False
    if shows_django(app):
        return True
    if (named := named_service()) is not None:
        return named is service
    return bool([*_innermost(app, set())])


def _innermost(app: object, seen: set[int]) -> Iterator[object]:
    """Yield the applications behind middleware and mounts, except services and those of other frameworks."""
    if id(app) in seen:
        return
    seen.add(id(app))
    for layer in layers(app):
        if layer is no_application or hasattr(layer, OWN_KEYS):
            return
        if (mounted := _mounted_in(layer)) is not None:
            for inner in mounted:
                yield from _innermost(inner, seen)
            return
        if isinstance(mounts := getattr(layer, "mounts", None), dict):  # Werkzeug's dispatcher
            for inner in mounts.values():
                yield from _innermost(inner, seen)
        app = layer
    if not hasattr(app, "all_directories"):  # Starlette's static files
        yield app


def _mounted_in(app: Any) -> list[object] | None:  # noqa: ANN401 -- any application
    """Return what an application of Starlette, FastAPI, Litestar or Flask passes requests to, or None for any other."""
    if hasattr(app, "wsgi_app"):
        return [*getattr(app.wsgi_app, "mounts", {}).values()]
    if not isinstance(routes := getattr(app, "routes", None), list):
        return None
    mounted = [route.app for route in routes if hasattr(route, "routes") and hasattr(route, "app")]
    handlers = [getattr(route, "route_handler", None) for route in routes]
    return mounted + [handler.fn for handler in handlers if handler and getattr(handler, "is_mount", False)]


def _is_engine_chosen(*, is_loaded: bool) -> bool:
    """Return whether the `SessionStore` of the setting `SESSION_ENGINE` is synod's, or a subclass of it."""
    settings = _settings()
    if not settings.configured and not (is_loaded and os.environ.get("DJANGO_SETTINGS_MODULE")):
        return False
    try:
        if settings.SESSION_ENGINE == _ENGINE:
            return True
        store = importlib.import_module(settings.SESSION_ENGINE).SessionStore
        return issubclass(store, getattr(sys.modules.get(_ENGINE), "SessionStore", ()))
    except Exception:  # noqa: BLE001 -- it may import the service, which asks again later. Django reports a lasting error
        return False


def _settings() -> Any:  # noqa: ANN401 -- Django's
    return getattr(sys.modules.get("django.conf"), "settings", None)
