"""Finds different keys that denote one resource. It merges them where that is certain, and reports them where it is not.

    two keys                                                                    result
    --------------------------------------------------------------------------  ---------------------------------
    differ only in segments such as `api` and `v2`                              the shortest, then the lowest one
    come from the same handler and dependencies under two prefixes              likewise
    `/shop/orders/{id}`, where another route of it names `key="/orders/{id}"`   the named key
    two different named keys for the same path                                  an error
    `/orders/{id}` and `/orders/{id}/items/{sku}`                               a doubt
    `/orders/{id}` and `/admin/orders/{id}`, with different handlers            a doubt
    `/shop/orders/{order_id}` and `/admin/orders/{order_id}`                    a doubt
    `/api/{version}/orders/{id}` with two versions                              a doubt

The last four are correct in some applications, so `key=` must decide them. A key that a route, a function or a table names is never changed.
The lowest version wins so that adding `/v2` keeps the keys of `/v1`, and the release that adds it can be rolled out.

There is also a warning if one handler serves two paths with different dependencies or under different names, such as
`/orders` and `/purchases`, and if a function's key looks like a misspelling of a route's key.
"""

import re
from collections.abc import Hashable, Iterator, Sequence
from difflib import SequenceMatcher
from itertools import permutations
from typing import Final

from synod.base import UserError
from synod.framework.service.routes import _paths as paths

from ._route import Route, RouteRule, TableKey

_SIMILARITY_MIN: Final = 0.8
"""Includes `item` and `items`, and two swapped letters in a word of five."""

_WHERE: Final = "Pass the key to @synod.writes(), or to synod.Keyed() in Service(keys=...)."

_VERSIONED: Final = re.compile(r"(/api)?/v?\{(?:api_?)?version(?::\w+)?\}(/.*\})", re.IGNORECASE)


def merged(rules: Sequence[RouteRule], tables: Sequence[TableKey]) -> dict[Route, RouteRule]:
    """Return the rules whose keys change, by route. Derived rules only provide evidence: they follow their templates.

    Raises:
        UserError: two routes name different keys for the same resource.
    """
    keyed = [rule for rule in rules if paths.names(rule.key)]
    of_tables = [paths.shape(table.template) for table in tables if paths.names(table.template)]
    named = {shape: shape for shape in of_tables} | _named_keys(keyed)
    groups = _groups(keyed, named)
    moved = {}
    for rule in keyed:
        if rule.is_named or rule.is_derived:
            continue
        shape = paths.shape(rule.key)
        choices = {named[alias] for alias in groups[shape] if alias in named} or groups[shape]
        target = named.get(shape) or min(choices, key=lambda one: (one.count("/"), len(one), one))
        if target != shape:
            moved[rule.route] = rule._replace(key=_with_parameters(target, rule.key))
    return moved


def misspellings(
    functions: Sequence[RouteRule], rules: Sequence[RouteRule], tables: Sequence[TableKey]
) -> Iterator[tuple[str, str]]:
    """Yield each key that only functions have, with a key of a table or of the other rules that differs by a few letters."""
    own = {function.route.path for function in functions}
    others = {paths.shape(table.template): table.template for table in tables}
    others |= {paths.shape(rule.key): rule.key for rule in rules if rule.key and rule.route.path not in own}
    for key in dict.fromkeys(function.key for function in functions if paths.shape(function.key) not in others):
        if similar := [other for shape, other in others.items() if _resembles(paths.shape(key), shape)]:
            yield key, similar[0]


def _resembles(shape: str, other: str) -> bool:
    parts, other_parts = paths.segments(shape.lower()), paths.segments(other.lower())
    return len(parts) == len(other_parts) and all(
        SequenceMatcher(None, *pair).ratio() >= _SIMILARITY_MIN for pair in zip(parts, other_parts, strict=True)
    )


def _with_parameters(shape: str, key: str) -> str:
    """Return a shape with the last parameters of a key in its places."""
    parameters = [found[0] for found in paths.PARAMETER.finditer(key)]
    return shape.format(*parameters[-shape.count("{}") :])


def _named_keys(rules: Sequence[RouteRule]) -> dict[str, str]:
    """Map the shape of a resource's path to the shape of the key that the application has named for it."""
    first: dict[str, RouteRule] = {}
    for rule in rules:
        if rule.is_named and (resource := _resource_of(rule)) is not None:
            other = first.setdefault(resource, rule)
            if paths.shape(other.key) != paths.shape(rule.key):
                raise UserError(
                    f"{other.route} has the key {other.key} and {rule.route} has the key {rule.key}, although both "
                    "write to the same resource. Give them the same key."
                )
    own = {paths.shape(rule.key): paths.shape(rule.key) for rule in rules if rule.is_named}
    return own | {resource: paths.shape(rule.key) for resource, rule in first.items()}


def _resource_of(rule: RouteRule) -> str | None:
    """Return the shape of the route's path up to its key, if the key is a part of the path."""
    path, key = (
        paths.PARAMETER.sub(r"{\1}", text) + "/" for text in (paths.without_suffixes(rule.route.path), rule.key)
    )
    before, found, _ = path.partition(key)
    return paths.shape(before + key.rstrip("/")) if found and not key.startswith("/{") else None


def _groups(rules: Sequence[RouteRule], named: dict[str, str]) -> dict[str, set[str]]:
    """Return, for the shape of each key, all shapes that denote the same resource."""
    traits: list[tuple[Hashable, str]] = [(paths.without_version(shape), shape) for shape in named]
    for rule in rules:
        shape = paths.shape(rule.key)
        traits.append((paths.without_version(shape), shape))
        if rule.route.handler is not None and not rule.is_named:
            traits.append(((id(rule.route.handler), rule.route.context, _tail(shape)), shape))
    groups = {shape: {shape} for _, shape in traits}
    first: dict[Hashable, str] = {}
    for trait, shape in traits:
        union = groups[first.setdefault(trait, shape)] | groups[shape]
        groups.update(dict.fromkeys(union, union))
    return groups


def _tail(shape: str) -> str:
    """Return a shape from the segment before its first parameter: `orders/{}` for `/shop/orders/{}`."""
    head, brace, rest = shape.partition("{")
    return "/".join(head.split("/")[-2:]) + brace + rest


def ambiguities(rules: Sequence[RouteRule], listed: Sequence[RouteRule], tables: Sequence[TableKey]) -> list[str]:
    """Return a message for each key that may denote the same resource as another key.

    Args:
        rules: all rules of the service.
        listed: the rules of the service's `key`. One of them may lie below another one on purpose.
        tables: confirm the keys of their shapes. They cause no doubt, because commits protect their records.
    """
    in_use = [rule for rule in rules if rule.route.handler is not None and rule.key]
    is_readable = all(rule.route.method or rule.mark for rule in rules)
    candidates = [*in_use, *(rule for rule in rules if rule.is_named or not is_readable)]
    by_shape: dict[str, list[RouteRule]] = {}
    for rule in candidates:
        if rule.key.endswith("}") or (rule.is_derived and _entity(rule)):
            by_shape.setdefault(paths.shape(rule.key), []).append(rule)
    confirmed = {paths.shape(table.template) for table in tables}
    confirmed |= {shape for shape, sharing in by_shape.items() if any(rule.is_named for rule in sharing)}
    on_purpose = {paths.shape(rule.key) for rule in listed}
    reported: set[frozenset[str]] = set()
    messages = []
    for (shape, ours), (other_shape, theirs) in permutations(by_shape.items(), 2):
        if shape in confirmed or frozenset((shape, other_shape)) in reported:
            continue
        for rule, other, suggestion in _suspects(ours, theirs, may_nest=shape in on_purpose):
            reported.add(frozenset((shape, other_shape)))
            messages.append(
                f"{rule.route} has the key {rule.key} and {other.route} has the key {other.key}, so they can run "
                f"concurrently. If they change the same data, give the first route key={suggestion!r}. If they do not, "
                f"confirm that with key={rule.key!r}. {_WHERE}"
            )
            break
    return messages + _versioned_keys([sharing[0] for shape, sharing in by_shape.items() if shape not in confirmed])


def _versioned_keys(unnamed: Sequence[RouteRule]) -> list[str]:
    """Return a message for each key that has a version as a parameter."""
    return [
        f"{rule.route} has a different key for each version. If the versions change the same data, give it "
        f"key={(found[1] or '') + found[2]!r}. If they do not, confirm that with key={rule.key!r}. {_WHERE}"
        for rule in unnamed
        if (found := _VERSIONED.fullmatch(rule.key))
    ]


def _entity(rule: RouteRule) -> str | None:
    """Return `order` if the rule writes to a single `{order_id}` below `/orders`, whatever else its path contains.

    With several parameters, such an id may be local to its parent: the items of a cart are not those of an order.
    """
    path = (
        rule.key if paths.names(rule.key) else rule.route.path
    )  # `/orders/{id}` takes `/orders/cancel/5` for an order
    found = re.fullmatch(r"([^{]*)\{(\w+?)_?(?:id|pk|uuid)(?::\w+)?\}[^{]*", path.lower())
    if found is None:
        return None
    name = found[2].replace("_", "")
    collections = paths.segments(re.sub("[-_]", "", found[1]))
    return name if {name, f"{name}s", f"{name}es", f"{name[:-1]}ies"}.intersection(collections) else None


def _suspects(
    ours: Sequence[RouteRule], theirs: Sequence[RouteRule], *, may_nest: bool
) -> Iterator[tuple[RouteRule, RouteRule, str]]:
    """Yield pairs of rules that may write to one resource, each with the second one's key in the first one's parameters."""
    key, other = ours[0].key, paths.shape(theirs[0].key)
    if not paths.names(theirs[0].key):
        return
    core, other_core = paths.without_version(paths.shape(key)), paths.without_version(other)
    if not may_nest:
        for outer in theirs:
            resource = _resource_of(outer) or other  # a named key may lack the prefix of its route
            if core.startswith(f"{paths.without_version(resource)}/"):
                parameters = [found[0] for found in paths.PARAMETER.finditer(key)]
                yield ours[0], outer, _with_parameters(other, "".join(parameters[: resource.count("{}")]))
    if core.endswith(other_core) and not other_core.startswith("/{"):
        yield ours[0], theirs[0], _with_parameters(other, key)
    entities: dict[str | None, RouteRule] = {entity: rule for rule in theirs if (entity := _entity(rule))}
    is_longer = (len(paths.shape(key)), paths.shape(key)) > (len(other), other)  # so naming one key settles the pair
    if is_longer or "{" not in core:
        for rule in ours:
            if (entity := _entity(rule)) in entities:
                yield rule, entities[entity], _with_parameters(other, rule.key if "{" in core else rule.route.path)
    if core.count("{}") != other_core.count("{}"):
        return
    twins = {id(rule.route.handler): rule for rule in theirs if rule.route.handler is not None}
    for rule in ours:
        if (twin := twins.get(id(rule.route.handler))) is not None:
            is_same_code = rule.route.context == twin.route.context and paths.names(rule.key) == paths.names(twin.key)
            if _tail(core) == _tail(other_core) or (is_same_code and not rule.is_derived):
                yield rule, twin, _with_parameters(other, rule.key)
