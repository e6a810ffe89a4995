"""Gives the requests of Django's test client their keys. That client calls the views directly, and bypasses the service."""

import importlib
import secrets
from collections.abc import Callable
from typing import Any, Final

from synod.base import UserError
from synod.framework.http.asgi import layers
from synod.framework.runs import Run, creation_key, run_if_any

from ._service import Service
from .routes import Creates, options_of

_TOKEN: Final = 1
"""Lower than the tokens of a cell, so that a test cannot block the writes of a real service."""


def django_test_keys(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Django middleware that makes `synod.fenced` and `synod.current_run` work with Django's test client.

    The test client calls views directly and bypasses the service. With this middleware, each request gets the key that
    the service in `ASGI_APPLICATION` would give it. No cell is used, and requests do not wait for each other. The
    middleware disables itself outside of tests.

    Requests also have their `Idempotency-Key`, but the middleware does not detect one that is reused for a different
    request. It applies no time limits. A view that uses `synod.state()` needs an ASGI test client instead.

    Example:
        ```python
        # settings.py
        ASGI_APPLICATION = "shop.asgi.application"
        MIDDLEWARE += ["synod.service.django_test_keys"]
        ```

    Args:
        get_response: The next middleware or view, which Django passes in.

    Returns:
        The middleware.

    Raises:
        django.core.exceptions.MiddlewareNotUsed: No tests are running, so Django skips this middleware.
    """
    if not hasattr(importlib.import_module("django.core.mail"), "outbox"):  # Django's test environment adds it
        raise importlib.import_module("django.core.exceptions").MiddlewareNotUsed

    def middleware(request: Any) -> Any:  # noqa: ANN401 -- Django's request and response
        run = None if run_if_any() else _run_for(request)
        if run is None:
            return get_response(request)
        try:
            with run.as_current():
                return get_response(request)
        finally:
            run.lose()

    return middleware


def _run_for(request: Any) -> Run | None:  # noqa: ANN401 -- Django's request
    service = (
        _service()
    )  # not at startup: the service's module is still being imported when Django loads its middleware
    found = service._keys.decide().find(request.method, request.path_info)  # noqa: SLF001 -- of this package
    if found is None or options_of(found[0].mark) is None:
        return None
    rule, key, _ = found
    given = request.headers.get("Idempotency-Key") or None
    if isinstance(rule.mark, Creates):
        key = creation_key(request.path_info.rstrip("/"), given or secrets.token_hex(16))
    return Run(key, _TOKEN, lambda: 60.0, idempotency_key=given, service=service.name)


def _service() -> Service:
    name = getattr(importlib.import_module("django.conf").settings, "ASGI_APPLICATION", None)
    app = importlib.import_module("django.utils.module_loading").import_string(name) if name else None
    for layer in layers(app):
        if isinstance(layer, Service):
            return layer
    raise UserError(
        "django_test_keys requires the setting ASGI_APPLICATION to point to a synod.Service, such as "
        f"'shop.asgi.application', got {name!r}"
    )
