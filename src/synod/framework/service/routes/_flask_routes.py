"""Reads the routes of a WSGI application: Flask's URL map, also behind middleware and Werkzeug's mounts.

Flask is recognized by its attributes, and is not imported. Start with `wsgi_routes`.
"""

import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final
from urllib.parse import unquote

from synod.framework.http.asgi import layers
from synod.framework.service.routes import _paths as paths
from synod.runtime.libraries import part_of

from ._canonical import ParameterParser, converter
from ._decorators import mark_of
from ._django_routes import django_routes
from ._route import WRITE_METHODS, Route

_VARIABLE: Final = re.compile(r"<(?:(\w+)(?:\((.*?)\))?:)?(\w+)>")


def wsgi_routes(app: object, mount: Route) -> Iterator[Route]:
    """Yield the routes of a WSGI application, or one route without a method if they cannot be read."""
    yield from _routes_in(app, mount, replace(mount, handler=app))


def _routes_in(app: object, mount: Route, *otherwise: Route) -> Iterator[Route]:
    for layer in layers(app):
        if isinstance(mounts := getattr(layer, "mounts", None), Mapping):  # DispatcherMiddleware
            for prefix in sorted(mounts, key=len, reverse=True):
                yield from wsgi_routes(mounts[prefix], mount.extended(prefix))
        elif hasattr(layer, "view_functions"):
            # Middleware is installed as `app.wsgi_app = ProxyFix(app.wsgi_app)`, and may move the routes to a prefix.
            inner = list(_routes_in(layer.wsgi_app, mount))
            yield from inner
            if not any(id(layer) in route.context for route in inner):  # a closure hides what it wraps
                yield from _flask_routes(layer, mount)
            return
        elif hasattr(getattr(layer, "__self__", None), "view_functions"):  # the method `wsgi_app`
            yield from _flask_routes(layer.__self__, mount)
            return
        elif hasattr(layer, "get_response_async"):
            yield from django_routes(replace(mount, handler=layer))
            return
    yield from otherwise


def _flask_routes(app: Any, mount: Route) -> Iterator[Route]:  # noqa: ANN401 -- Flask's application
    for rule in sorted(app.url_map.iter_rules(), key=_precedence):
        view = app.view_functions.get(rule.endpoint)
        if view is not None and not (rule.build_only or rule.websocket):
            context = (id(app), *map(repr, (rule.defaults or {}).items()))
            yield from flask_methods(rule, view, replace(_extended(mount, rule), handler=view, context=context))


def flask_methods(rule: Any, view: object, route: Route) -> Iterator[Route]:  # noqa: ANN401 -- Werkzeug's rule
    """Yield a route for each method of a view. A mark on a whole class applies to its writes only."""
    methods = set(rule.methods or ("GET", *WRITE_METHODS))
    if "GET" in methods:
        methods.discard("HEAD")
    if getattr(rule, "provide_automatic_options", False):
        methods.discard("OPTIONS")
    owner = getattr(view, "view_class", None)
    for method in sorted(methods):
        if owner is None:
            mark = mark_of(view)
        else:
            whole = (view, owner, owner.dispatch_request) if method in WRITE_METHODS else ()
            mark = mark_of(getattr(owner, method.lower(), None), *whole)
        yield replace(route, method=method, mark=mark)


def _converters(rule: Any) -> dict[str, Any]:  # noqa: ANN401 -- Werkzeug's rule
    parse_arguments = part_of("werkzeug.routing:parse_converter_args")
    return {
        name: rule.get_converter(name, kind or "default", *parse_arguments(arguments))
        for kind, arguments, name in _VARIABLE.findall(rule.rule)
    }


def _precedence(rule: Any) -> list[tuple[int, ...]]:  # noqa: ANN401 -- Werkzeug's rule
    """Order rules as Werkzeug tries them: literal segments, then more literal text, then lighter converters."""
    converters = _converters(rule)
    order = []
    for segment in paths.segments(_VARIABLE.sub(r"{\3}", rule.rule)):
        weights = [converters[name].weight for name in paths.names(segment)]
        order.append((1 if weights else 0, -len(paths.PARAMETER.sub("", segment)), *weights))
    return [*order, (2,)]  # `/<path:name>/move` comes before `/<path:name>`


def _extended(mount: Route, rule: Any) -> Route:  # noqa: ANN401 -- Werkzeug's rule
    converters = _converters(rule)
    types = {name: _type_of(each) for name, each in converters.items()}
    patterns = {name: each.regex for name, each in converters.items()}
    for name in (name for name in types if types[name] == ":float"):  # the key of 2.0 is spelled `2`
        patterns[name] = patterns[name].replace(r"\.\d+", r"(?:\.\d+)?")
    for name in [name for name in types if types[name] == ":path"][-1:]:  # a lazy pattern would end a key at a slash
        patterns[name] = patterns[name].replace(".*?", ".*")
    parsers = tuple(
        (name, _parser_of(each))
        for name, each in converters.items()
        if not each.to_python.__module__.startswith("werkzeug.")
    )
    return mount.extended(_VARIABLE.sub(lambda found: f"{{{found[3]}{types[found[3]]}}}", rule.rule), patterns, parsers)


def _type_of(instance: Any) -> str:  # noqa: ANN401 -- Werkzeug's converter
    """Return the type of a converter as a template writes it, such as `:int`, or an empty string."""
    built_in = sys.modules["werkzeug.routing"].Map.default_converters
    for name in ("int", "float", "uuid"):
        kind = built_in[name]
        if isinstance(instance, kind) and (
            type(instance).to_python is kind.to_python or type(instance).regex == kind.regex
        ):
            return f":{name}"
    # Werkzeug takes any slash in a regular expression for a sign that it spans segments, even that of `[^/]`.
    return ":path" if not instance.part_isolating and not re.fullmatch(r"\[\^[^]]*\][+*]", instance.regex) else ""


def _parser_of(instance: Any) -> ParameterParser:  # noqa: ANN401 -- the application's converter
    name = f"{type(instance)!r} {instance.regex}"
    return converter(name, instance.regex, instance.to_python, lambda value: unquote(str(instance.to_url(value))))
