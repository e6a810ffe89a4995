"""How a route or a function says that it writes to a key: `synod.writes`, and the marks that it leaves.

The marks are found once, when the service starts: in the routes of Starlette, FastAPI and Litestar, also of mounted
applications and included routers. Read `writes`, then `marks_of`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeVar

from synod.base import UserError
from synod.client import arguments
from synod.shards import RUN_S, TYPES, WAIT_S, Busy

F = TypeVar("F", bound=Callable[..., Any])

_ATTRIBUTE: Final = "__synod_writes__"
OWN_KEYS: Final = "__synod_keys__"
"""The attribute of an application inside another one that has keys of its own: a `synod.Service`."""
_TYPE: Final = re.compile(r"\{(\w+):(\w+)\}")
_METHODS: Final = ("GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
_BUSY: Final = ("wait", "refuse", "replace", "share")


class Keyed(NamedTuple):
    """How the requests of one template are run.

    Args:
        key: the template of the key, such as `/items/{sku}`; None for the path up to its last parameter.
        busy: what a request does when its key has a run: "wait" until it is free; "refuse" is answered with 409; "replace"
            cancels the present run, and waits until it has ended; "share" runs beside it.
        wait_s: maximum seconds to wait for the key.
        run_s: maximum seconds of a run, its answer included.
    """

    key: str | None = None
    busy: Busy = "wait"
    wait_s: float = WAIT_S
    run_s: float = RUN_S

    def checked(self) -> Keyed:
        """Return this if it is valid.

        Raises:
            UserError: it is not.
        """
        if self.busy not in _BUSY:
            raise UserError(f"busy is one of {', '.join(map(repr, _BUSY))}, not {self.busy!r}")
        return self._replace(
            wait_s=arguments.seconds(self.wait_s, "the wait for a key"), run_s=arguments.seconds(self.run_s, "a run")
        )


def writes(
    key: str | None = None, *, busy: Busy = "wait", wait_s: float = WAIT_S, run_s: float = RUN_S
) -> Callable[[F], F]:
    """Mark a route of FastAPI, Starlette or Litestar as one that writes to a key: `synod.Service` runs such requests one at a time.

        @app.post("/chats/{chat}/run")
        @synod.writes(busy="refuse", run_s=900)
        async def run(chat: str) -> StreamingResponse: ...

    The other arguments are those of `Keyed`.

    Raises:
        UserError: an argument is not valid.
    """
    if callable(key):
        raise UserError("write @synod.writes() with parentheses")
    keyed = Keyed(key, busy, wait_s, run_s).checked()

    def mark(function: F) -> F:
        setattr(function, _ATTRIBUTE, keyed)
        return function

    return mark


def template_of(text: str, keyed: Keyed) -> str:
    """Return a template with the key that its `Keyed` names, such as `POST /chats/{chat}/run key=/all`.

    Raises:
        UserError: both name a key, and not the same one.
    """
    if not keyed.key or text.endswith(f" key={keyed.key}"):
        return text
    if " key=" in text:
        raise UserError(f"{text!r} names its key twice, also as {keyed.key!r}; nothing was started: keep one")
    return f"{text} key={keyed.key}"


def marks_of(app: object) -> Iterator[tuple[str, Keyed]]:
    """Return the marked routes of an application, each as a template such as `POST /chats/{chat}/run`."""
    yield from _marks_in(app, "")


def _marks_in(app: object, prefix: str) -> Iterator[tuple[str, Keyed]]:
    if hasattr(app, OWN_KEYS):
        return
    routes = getattr(app, "routes", None)
    if routes is None:
        inner = getattr(app, "app", None)  # a middleware around the application
        if inner is not None and inner is not app:
            yield from _marks_in(inner, prefix)
        return
    for route in _unfolded(routes):
        path = prefix + _path_of(route)
        marks = dict(_marks_of_route(route))
        if not marks:
            yield from _marks_in(getattr(route, "app", None), path)  # a mounted application
        for method, keyed in sorted(marks.items()):
            yield template_of(f"{method} {path}", keyed), keyed


def _path_of(route: object) -> str:
    """Return the path of a route, without the types that templates do not know, such as that of `{day:date}`.

    Litestar's types accept more than those of templates with the same name: `{chat:int}` may be -100 there.
    """
    known = {"path"} if hasattr(route, "route_handlers") else TYPES
    path = getattr(route, "path", None) or ""
    return _TYPE.sub(lambda found: found[0] if found[2] in known else f"{{{found[1]}}}", path)


def _unfolded(routes: Iterable[object]) -> Iterable[object]:
    """Return the routes, with those of included routers: FastAPI keeps such a router as one route [since 0.137]."""
    unfold = getattr(sys.modules.get("fastapi.routing"), "iter_route_contexts", None)
    return routes if unfold is None else unfold(routes)


def _marks_of_route(route: object) -> Iterator[tuple[str, Keyed]]:
    """Return the marks of a route, by method."""
    endpoint = getattr(route, "endpoint", None)
    found: list[tuple[Iterable[str], Keyed | None]]
    if isinstance(endpoint, type):  # a class of Starlette with a function for each method
        found = [({method}, _mark_of(getattr(endpoint, method.lower(), None))) for method in _METHODS]
    elif endpoint is not None:
        found = [(getattr(route, "methods", None) or (), _mark_of(endpoint))]
    else:  # Litestar: the mark may be above the route's decorator, too
        handlers = getattr(route, "route_handlers", ())
        found = [(handler.http_methods, _mark_of(handler) or _mark_of(handler.fn)) for handler in handlers]
    for methods, keyed in found:
        if keyed is not None:
            yield from ((str(method), keyed) for method in methods if method != "HEAD" or "GET" not in methods)


def _mark_of(endpoint: object) -> Keyed | None:
    """Return the mark of a function, also below decorators that keep `__wrapped__`, and in a `functools.partial`."""
    while endpoint is not None:
        found = getattr(endpoint, _ATTRIBUTE, None)
        if isinstance(found, Keyed):
            return found
        endpoint = getattr(endpoint, "__wrapped__", None) or getattr(endpoint, "func", None)
    return None
