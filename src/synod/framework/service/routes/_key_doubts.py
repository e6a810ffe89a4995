"""Finds the keys that may not match the application's resources. A service with such a doubt does not start.

    doubt                                                        the application decides with
    -----------------------------------------------------------  ---------------------------------------------
    two routes may write to one resource; see `_key_aliases`     `key=` on one route
    a template covers nothing, and a write has no key            the right template, or a mark on that write
    a decorator may be on a route that cannot be read            `keys=`
    a function's key resembles another key                       the right key, or an entry in the service's `key`
    a function escapes slashes, but another write does not       `{name:path}` or `{name:str}`
    a function takes a UUID, which has several spellings         `{id:uuid}` or `{id:str}`

Each doubt has an answer that keeps the keys as they are, so that stored state stays where it is.
"""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from synod.framework.service.routes import _paths as paths

from ._decorators import unread_handlers
from ._key_aliases import ambiguities, misspellings
from ._key_plan import is_write
from ._key_table import KeyTable
from ._route import Route, RouteRule


def key_doubts(
    table: KeyTable, functions: Sequence[RouteRule], *, listed: Sequence[RouteRule], unused: Sequence[Route]
) -> list[str]:
    """Return a message for each doubt.

    Args:
        table: all rules of the service.
        functions: the rules of its functions.
        listed: the rules of its `key`.
        unused: the templates of its `key` that apply to no write and no function.
    """
    return [
        *ambiguities(table.rules, listed, table.tables),
        *_missed_writes(table, unused),
        *_ignored_decorators(table),
        *(
            f"the key {key} of a function resembles the key {similar}, but they do not exclude each other, and share no "
            "state. Correct the function's key. If it is right, add it to Service(key=[...])."
            for key, similar in misspellings(functions, table.rules, table.tables)
        ),
        *dict.fromkeys(_escaped_slashes(table, functions)),
        *dict.fromkeys(_untyped_uuids(table, functions)),
    ]


def _missed_writes(table: KeyTable, unused: Sequence[Route]) -> Iterator[str]:
    """An unused template is harmless unless it may have been meant for a write that has no key.

    A template such as `/files/{name}` does give a key to some requests of a more general route, such as `/{folder}/{name}`.
    """
    unkeyed = [rule.route for rule in table.rules if is_write(rule) and not rule.mark and paths.names(rule.route.path)]
    for template in unused:
        requests = [paths.fill(template.path, values) for values in paths.samples(template.path)]
        if missed := [route for route in unkeyed if not any(map(route.regex.match, requests))]:
            yield (
                f"the key template {template} matches no route that writes, and {missed[0]} has no key. Correct the "
                "template, or remove it. If the route needs no key, declare that with synod.unkeyed()."
            )


def _ignored_decorators(table: KeyTable) -> Iterator[str]:
    """Without any other declaration, the service would start, and run the decorated handler concurrently."""
    is_undeclared = not table.tables and all(rule.mark is None for rule in table.rules)
    if is_undeclared and not table.is_readable and (names := unread_handlers()):
        yield (
            f"the handler {names[0]} has a decorator that gives it a key, but synod cannot read the routes of this "
            "application, so no request would get a key. Declare the key with `key=` or `keys=`, such as "
            "key='/items/{id}'. If the service needs none, pass keys={'/': synod.unkeyed()}."
        )


def _escaped_slashes(table: KeyTable, functions: Sequence[RouteRule]) -> Iterator[str]:
    for shape in sorted(table.shapes()):
        for rule in functions:
            if "{path}" in shape and paths.shape(rule.key) == paths.shape(shape):
                declared = zip(
                    paths.PARAMETER.finditer(rule.key), paths.names(shape.replace("{}", "{str}")), strict=True
                )
                for name in (found[1] for found, kind in declared if kind == "path" and not found[2]):
                    yield (
                        f"a function escapes slashes in its key {rule.key}, but another write declares that parameter as "
                        f"a path, so an ID with a slash has two keys. Write {{{name}:path}} in the function's key. To "
                        f"keep its present keys, write {{{name}:str}}."
                    )


def _untyped_uuids(table: KeyTable, functions: Sequence[RouteRule]) -> Iterator[str]:
    for spelling in table.spellings():
        for rule in functions:
            if paths.stored_shape(rule.key) == spelling.shape:
                parameters = paths.PARAMETER.finditer(rule.key)
                for found, types, kind in zip_longest(parameters, spelling.types, spelling.annotated):
                    if kind == "uuid" and not types and not found[2]:
                        yield (
                            f"a function takes a UUID, but its key {rule.key} has no type, so an uppercase UUID has "
                            f"another key. Write {{{found[1]}:uuid}} in the function's key. To keep such keys apart, "
                            f"write {{{found[1]}:str}}."
                        )
