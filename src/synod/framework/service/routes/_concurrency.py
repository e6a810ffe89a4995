"""Checks the `concurrency` of a service: one limit for all routes together, or a limit for each of some routes."""

import difflib
import logging
from collections.abc import Mapping

from synod.base import UserError
from synod.formats.services import OTHER

from ._decorators import Keyed
from ._key_table import KeyTable
from ._route_names import RouteNames

type Concurrency = int | dict[str, int] | None

_log = logging.getLogger("synod.service")


def checked_concurrency(given: object) -> Concurrency:
    """Return a private copy of the argument, or raise `UserError`."""
    if given is None or (type(given) is int and given > 0):
        return given
    if not isinstance(given, Mapping):
        raise UserError(f'concurrency must be a positive integer, or a dict like {{"GET /report": 20}}, got {given!r}')
    for name, limit in given.items():
        if not isinstance(name, str) or type(limit) is not int or limit < 1:
            raise UserError(
                f'concurrency must be a positive integer for each route, like {{"GET /report": 20}}, got {name!r}: {limit!r}'
            )
    return dict(given) or None


def check_limited_routes(concurrency: Concurrency, table: KeyTable) -> None:
    """Raise `UserError` if the limit of a route would apply to no request. Where routes cannot be read, only warn."""
    if not isinstance(concurrency, dict):
        return
    routes = RouteNames(table).routes()
    keyed = {rule.route for rule in table.rules if isinstance(rule.mark, Keyed)}
    unreadable = [rule.route for rule in table.rules if rule.route.handler is not None and not rule.route.method]
    for name in concurrency:
        method, _, path = name.partition(" ")
        if routes.get(name) in keyed and routes[name].method == method:
            raise UserError(
                f"concurrency cannot limit {name!r}, because that route waits for its key. Remove the entry."
            )
        if name in routes or name == OTHER:
            continue
        same_path = sorted(known for known in routes if known.partition(" ")[2] in (path, f"{path}/*"))
        similar = ", ".join(map(repr, same_path or difflib.get_close_matches(name, [*routes, OTHER], cutoff=0)))
        problem = f"concurrency names {name!r}, which matches no route. The most similar names are {similar}."
        if not any(mount.regex.match(path) for mount in unreadable):
            raise UserError(problem)
        _log.warning("%s synod cannot read the routes at that path, so the entry limits nothing.", problem)


def limits_below(size: float, concurrency: Concurrency) -> Concurrency:
    """Leave out the limits that a pool of this size enforces anyway."""
    if isinstance(concurrency, dict):
        return {route: limit for route, limit in concurrency.items() if limit < size}
    return concurrency if concurrency is not None and concurrency < size else None
