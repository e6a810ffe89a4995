"""Reads the routes of a Django project from its URLconf: `path`, `include`, class-based views and simple `re_path` patterns.

The views of Django REST framework and django-ninja are recognized by their attributes.
"""

import importlib
import inspect
import logging
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Annotated, Any, Final

from synod.base import UserError
from synod.framework.service.routes import _paths as paths
from synod.runtime.libraries import part_of, require, unsupported

from ._canonical import ParameterParser, converter, of_type
from ._decorators import mark_of, options_of
from ._route import WRITE_METHODS, Route

_log = logging.getLogger("synod.service")

_CONVERTER: Final = re.compile(r"<(?:(\w+):)?(\w+)>")
_GROUP: Final = re.compile(r"\((?:\?P<(\w+)>|(?!\?))((?:\\.|\[[^]]*\]|\([^()]*\)|[^()\\[])*)\)")
_LITERAL: Final = re.compile(r"(?:\\\W|[^\\()[\]{}|?*+^$])*")


def django_routes(mount: Route) -> Iterator[Route]:
    """Yield the routes of the project's root URLconf, which imports its views.

    Raises:
        UserError: a marked view has a regular expression that is not a path template.
    """
    try:
        patterns = importlib.import_module("django.urls").get_resolver().url_patterns
    except Exception as error:  # noqa: BLE001 -- Django reports it with each request, or imports the views in a thread
        _log.warning(
            "cannot read Django's URLconf (%r), so decorators on views and path converters are ignored. Fix the "
            "import, or declare the keys with `keys=`.",
            error,
        )
        yield mount
        return
    yield from _routes_in(patterns, mount, is_readable=True)


def _routes_in(patterns: Iterable[Any], prefix: Route, *, is_readable: bool) -> Iterator[Route]:
    for entry in patterns:
        arguments = getattr(entry, "default_args", None) or getattr(entry, "default_kwargs", {})
        extended = _extended(prefix, entry.pattern) if is_readable else []
        for below in extended or [prefix]:
            found = replace(below, context=(*prefix.context, *map(repr, arguments.items())))
            if hasattr(entry, "url_patterns"):
                yield from _routes_in(entry.url_patterns, found, is_readable=bool(extended))
            elif extended:
                yield from django_methods(entry.callback, found)
            elif any(options_of(route.mark) for route in django_methods(entry.callback, found)):
                raise UserError(
                    f"cannot derive a key from the URL pattern {str(entry.pattern)!r} of {entry.lookup_str}. Use "
                    "django.urls.path for it, or remove the decorator and declare its key with `keys=`."
                )


def django_methods(view: Any, route: Route) -> Iterator[Route]:  # noqa: ANN401 -- a view function with attributes
    """Yield a route for each method of a view. A mark on a whole view applies to its writes only."""
    if getattr(getattr(inspect.unwrap(view), "func", None), "__module__", None) == "ninja.openapi.views":
        yield replace(route, method="GET")  # django-ninja's schema and documentation, which the application cannot mark
        return
    operations = _ninja_operations(view)
    if operations:
        for operation in operations:
            function = operation.view_func
            typed = replace(route, handler=function, parsers=(*route.parsers, *_ninja_parsers(operation)))
            yield from (replace(typed, method=method, mark=mark_of(function)) for method in operation.methods)
        return
    owner = getattr(view, "view_class", None) or getattr(view, "cls", None)  # Django's, or a REST framework's
    if owner is None:
        route = replace(route, mark=mark_of(view), handler=view, takes_any_method=True)
        yield from (replace(route, method=method) for method in WRITE_METHODS)
        return
    arguments = getattr(view, "view_initkwargs", {})
    route = replace(route, handler=owner, context=(*route.context, *map(repr, arguments.items())))
    for method in ("GET", *WRITE_METHODS):
        name = (getattr(view, "actions", None) or {}).get(method.lower(), method.lower())
        if (function := getattr(owner, name, None)) is not None:
            is_api_view = (
                owner.__qualname__ == "WrappedAPIView"
                or getattr(function, "__module__", "") == "rest_framework.decorators"
            )
            decorated = _enclosed(function) if is_api_view else ()
            whole = (view, owner, *decorated) if method in WRITE_METHODS else ()
            yield replace(route, method=method, mark=mark_of(function, *whole))


def _enclosed(function: object) -> list[Any]:
    """Return the values in a function's closure: both REST frameworks keep the application's handler only there."""
    return list(inspect.getclosurevars(function).nonlocals.values()) if inspect.isfunction(function) else []


def _ninja_operations(view: object) -> list[Any]:
    """Return the operations that a view of django-ninja dispatches to; nothing for any other view."""
    view = inspect.unwrap(view)  # type: ignore[arg-type]
    if getattr(view, "__module__", None) != "ninja.operation":
        return []
    holders = [getattr(view, "__self__", None), *_enclosed(view)]  # older versions register a bound method
    if not any(hasattr(holder, "operations") for holder in holders):
        raise unsupported("django-ninja", "PathView.operations")
    return [operation for holder in holders for operation in getattr(holder, "operations", ())]


def _ninja_parsers(operation: Any) -> Iterator[tuple[str, ParameterParser]]:  # noqa: ANN401 -- django-ninja's operation
    """Yield parsers for the annotations of an operation's path parameters."""
    for model in operation.models:
        if hasattr(model, "model_fields"):  # since django-ninja 1.0
            require("django-ninja", model, "__ninja_param_source__")
        if getattr(model, "__ninja_param_source__", None) == "path":
            for name, field in model.model_fields.items():
                kind = Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation
                if kind is not str:
                    parse = importlib.import_module("pydantic").TypeAdapter(kind).validate_python
                    yield field.alias or name, of_type(f"ninja {kind!r}", parse, kind)


def _extended(prefix: Route, pattern: Any) -> list[Route]:  # noqa: ANN401 -- one of Django's pattern classes
    """Return the prefix followed by a pattern; nothing if the pattern cannot be written as a template."""
    if not prefix.path:
        prefix = prefix.extended("/")
    if hasattr(pattern, "language_prefix"):
        translated = prefix.extended(f"{paths.LANGUAGE}/", {paths.LANGUAGE.strip("{}"): r"[a-z]{2,3}(?:-\w+)*"})
        return [translated] if pattern.prefix_default_language else [prefix, translated]
    if isinstance(pattern, part_of("django.urls.resolvers:RegexPattern")):
        return _from_regex(prefix, str(pattern))
    path = _CONVERTER.sub(
        lambda found: f"{{{found[2]}:{found[1]}}}" if found[1] in ("int", "uuid", "path") else f"{{{found[2]}}}",
        str(pattern),
    )
    parsers = tuple(
        (name, converter(repr(type(one)), one.regex, one.to_python, one.to_url))
        for name, one in pattern.converters.items()
        if type(one).__module__ != "django.urls.converters"
    )
    return [prefix.extended(path, {name: one.regex for name, one in pattern.converters.items()}, parsers)]


def _from_regex(prefix: Route, regex: str) -> list[Route]:
    """Convert a regular expression that consists of literal text and groups, as those of REST routers do."""
    parts = _GROUP.split(re.sub(r"^\^|(?:(?<=/)\?)?(?:\$|\\Z)$", "", regex))
    if not all(_LITERAL.fullmatch(literal) for literal in parts[::3]):
        return []
    path, *literals = (re.sub(r"\\(.)", r"\1", literal) for literal in parts[::3])
    patterns = dict[str, str]()
    for given, pattern, literal in zip(parts[1::3], parts[2::3], literals, strict=True):
        name = given or f"arg{len(prefix.patterns) + len(patterns) + 1}"
        patterns[name] = pattern
        path += f"{{{name}:path}}{literal}" if pattern in (".*", ".+") else f"{{{name}}}{literal}"
    return [prefix.extended(path, patterns)]
