"""Compares the published schemas of two releases, to find the fields that only the older one has."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

_Part = dict[str, Any]


def dropped_fields(old: _Part, new: _Part) -> list[str]:
    """Return the paths of the fields, at any depth, that the new schema reads under none of their names."""
    seen: set[tuple[int, ...]] = set()

    def compare(before: list[_Part], after: list[_Part], prefix: str) -> Iterator[str]:
        before, after = _alternatives(before, old), _alternatives(after, new)
        if not before or not after or (pair := (*map(id, before), 0, *map(id, after))) in seen:
            return
        seen.add(pair)  # a model may contain itself
        kept = _fields(after)
        if kept:
            for names, field in _fields(before):
                if successors := [other for other_names, other in kept if {*names} & {*other_names}]:
                    yield from compare([field], successors, f"{prefix}{names[0]}.")
                else:
                    yield prefix + names[0]
        yield from compare(_items(before), _items(after), prefix)

    return list(dict.fromkeys(compare([old], [new], "")))


def _alternatives(parts: list[Any], root: _Part, outer: tuple[str, ...] = ()) -> list[_Part]:
    """Resolve references and unions."""
    found = []
    for part in (part for part in parts if isinstance(part, dict)):
        if reference := part.get("$ref"):
            if reference not in outer:
                definition = root.get("$defs", {}).get(reference.rpartition("/")[2])
                found += _alternatives([definition], root, (*outer, reference))
        elif options := part.get("anyOf") or part.get("oneOf"):
            found += _alternatives(options, root, outer)
        else:
            found.append(part)
    return found


def _fields(parts: list[_Part]) -> list[tuple[list[str], _Part]]:
    named = (item for part in parts for item in part.get("properties", {}).items())
    return [([name, *field.get("x-names", ())], field) for name, field in named]


def _items(parts: list[_Part]) -> list[Any]:
    """Return the schemas of the items of lists, tuples and dicts."""
    return [
        item
        for part in parts
        for item in (part.get("items"), part.get("additionalProperties"), *part.get("prefixItems", ()))
    ]
