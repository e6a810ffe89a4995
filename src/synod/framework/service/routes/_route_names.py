"""Names the route of a request for the instance's reports, as in `GET /items/{sku}`. A name never contains a request's text.

Frameworks do not all tell which route they have chosen, and a forwarded or refused write never reaches them. So the routes
of each method are joined into one regular expression, in the order in which the application tries them.
"""

import re
from collections.abc import Callable
from typing import Final

from synod.formats.services import KEY_CHARS_MAX
from synod.framework.service.routes import _paths as paths

from ._key_table import KeyTable
from ._route import WEBSOCKET, WRITE_METHODS, Route

Matcher = tuple[Callable[[str], re.Match[str] | None], dict[str | None, str]]
"""Matches a local path, and has the route's name for the `lastgroup` of a match."""

_NO_ROUTES: Final[Matcher] = (lambda _: None, {})
_NAMED_GROUP: Final = re.compile(r"(?<!\\)\(\?P<\w+>")


class RouteNames(dict[str, Matcher]):
    """The matcher for each method. It is compiled at the first request with that method."""

    def __init__(self, table: KeyTable) -> None:
        self.table = table
        routes = [rule.route for rule in table.rules if rule.route.method != WEBSOCKET]
        own = [route for route in routes if route.handler is not None]
        mounts = [route for route in own if not route.method]
        # The routes of such a mount cannot be read, so the templates of the keys are the best names below it.
        prefixes = tuple(f"{mount.path.rstrip('/')}/" for mount in mounts)
        templates = [route for route in routes if route.handler is None and route.path.startswith(prefixes)]
        self._routes = [route for route in own if route.method]
        self._routes += [route for route in (*templates, *mounts) if route.path.strip("/")]
        self._methods = {"GET", "HEAD", "OPTIONS", *WRITE_METHODS, *(route.method for route in self._routes)} - {""}

    def pool_of(self, name: str) -> str:
        """Return `Route.pool` of the route with this name."""
        method, _, template = name.partition(" ")
        methods = (method, "GET") if method == "HEAD" else (method,)
        return next((each.pool for each in self._routes if each.method in methods and _template(each) == template), "")

    def routes(self) -> dict[str, Route]:
        """Return each name that a request can get, with a route of that name."""
        named = {f"{method} {_template(route)}": route for method in self._methods for route in self._accepting(method)}
        return named | {f"{route.method} {_template(route)}": route for route in self._routes if route.method}

    def _accepting(self, method: str) -> list[Route]:
        accepted = ("", method, "GET" if method == "HEAD" else "")
        return [route for route in self._routes if route.method in accepted or route.takes_any_method]

    def __missing__(self, method: str) -> Matcher:
        if method not in self._methods:
            return _NO_ROUTES
        distinct = {(_template(route), *route.patterns.values()): route for route in self._accepting(method)}
        by_group = {f"r{at}": route for at, route in enumerate(distinct.values())}
        try:
            regex = _joined(by_group, has_patterns=True)
        except re.error:  # a pattern of the application may refer to a group
            regex = _joined(by_group, has_patterns=False)
        self[method] = regex.match, {group: f"{method} {_template(route)}" for group, route in by_group.items()}
        return self[method]


def _template(route: Route) -> str:
    return (route.path if route.method else f"{route.path}/*")[:KEY_CHARS_MAX]


def _joined(by_group: dict[str, Route], *, has_patterns: bool) -> re.Pattern[str]:
    patterns = {
        group: paths.pattern_of(route.path, route.patterns if has_patterns else {}, covers_below=not route.method)
        for group, route in by_group.items()
    }
    return re.compile(
        "|".join(f"{_NAMED_GROUP.sub('(?:', text)}(?P<{group}>)" for group, text in patterns.items()) or "(?!)"
    )
