"""Compares the published schemas of two releases, to find the fields that only the older one has."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from synod.formats.state import field_names, plain_parts

_Part = dict[str, Any]


def dropped_fields(old: _Part, new: _Part) -> list[str]:
    """Return the paths of the fields, at any depth, that the new schema reads under none of their names."""
    seen: set[tuple[int, ...]] = set()

    def compare(before: list[_Part], after: list[_Part], prefix: str) -> Iterator[str]:
        before = [plain for part in before for plain in plain_parts(part, old)]
        after = [plain for part in after for plain in plain_parts(part, new)]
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


def _fields(parts: list[_Part]) -> list[tuple[tuple[str, ...], _Part]]:
    named = (item for part in parts for item in part.get("properties", {}).items())
    return [(field_names(name, field), field) for name, field in named]


def _items(parts: list[_Part]) -> list[Any]:
    """Return the schemas of the items of lists, tuples and dicts."""
    return [
        item
        for part in parts
        for item in (part.get("items"), part.get("additionalProperties"), *part.get("prefixItems", ()))
    ]
