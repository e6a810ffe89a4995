"""Adds the `Idempotency-Key` header and the service's own responses to the OpenAPI schema of FastAPI and Litestar.

What the application has documented itself is kept. Start with `describe_all`.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, Final

from synod.framework.directory import KEY_BYTES_MAX
from synod.framework.http.asgi import OWN_KEYS

from ._decorators import options_of
from ._route import RouteRule

_HEADER: Final = "Idempotency-Key"
_RESPONSES: Final = {
    "409": "Another request is using this resource, and this request does not wait for it.",
    "423": "The resource did not become free in time. Retry after the time in `Retry-After`.",
    "503": "The request could not be completed. It is safe to retry if `applied` is `no`.",
}


def describe(app: Any, rules: Callable[[], Iterable[RouteRule]]) -> None:  # noqa: ANN401 -- an application of FastAPI
    """Make the schema of a FastAPI application describe its keyed routes.

    Args:
        app: the application; one of another framework is left alone.
        rules: returns the service's rules. It is called with each use of the schema, since routes may be added later.
    """
    if hasattr(app, OWN_KEYS) or not callable(getattr(app, "openapi", None)):
        return
    build = getattr(app.openapi, "without_keys", app.openapi)  # an earlier service has wrapped the same application

    def with_keys() -> Any:  # noqa: ANN401 -- any JSON
        schema = build()
        for rule in rules():
            documented = rule.route.documented
            if documented is not None and documented[0] is app and options_of(rule.mark) is not None:
                operation = schema.get("paths", {}).get(documented[1], {}).get(rule.route.method.lower())
                if operation is not None:
                    _add_to(operation)
        return schema

    with_keys.without_keys = build  # type: ignore[attr-defined]
    app.openapi = with_keys


def describe_all(rules: Sequence[RouteRule]) -> None:
    """Describe the keyed routes in the schemas of all applications, including mounted ones."""
    documented = [(rule.route.documented[0], rule) for rule in rules if rule.route.documented is not None]
    with_reads = {id(owner) for owner, rule in documented if options_of(rule.mark) is None}
    for owner in {id(owner): owner for owner, _ in documented}.values():
        if not hasattr(owner, "operation_class"):
            describe(owner, lambda: rules)
        elif id(owner) not in with_reads:  # a handler of Litestar has one description for all of its methods
            owner.operation_class = _with_keys(owner.operation_class)


@cache
def _with_keys(base: Any) -> type:  # noqa: ANN401 -- Litestar's class for an operation
    class KeyedOperation(base):  # type: ignore[misc]  # the base is a value
        def to_schema(self) -> dict[str, Any]:
            operation: dict[str, Any] = super().to_schema()
            _add_to(operation)
            return operation

    return KeyedOperation


def _add_to(operation: dict[str, Any]) -> None:
    parameters = operation.setdefault("parameters", [])
    if not any(one.get("in") == "header" and one.get("name", "").lower() == _HEADER.lower() for one in parameters):
        parameters.append(
            {
                "name": _HEADER,
                "in": "header",
                "required": False,
                "description": "A unique value for this write, such as a random UUID. Send the same value with each retry.",
                "schema": {"type": "string", "maxLength": KEY_BYTES_MAX},
            }
        )
    for status, description in _RESPONSES.items():
        content = {"application/problem+json": {"schema": _problem_schema()}}
        operation.setdefault("responses", {}).setdefault(status, {"description": description, "content": content})


def _problem_schema() -> dict[str, Any]:
    properties = {
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string"},
        "applied": {"type": "string", "enum": ["no", "perhaps"]},
    }
    return {"type": "object", "properties": properties, "required": list(properties)}
