"""Stored names that refer to one value inside a field.

`pool.max_total=5` is stored under the JSON pointer `/pool/max_total` (RFC 6901), next to the names of whole fields. Each
instance applies it to the value that `pool` has otherwise, so the other values of the group keep their defaults.
"""

import copy
from collections.abc import Mapping
from typing import Any

type Parts = tuple[str, ...]


def split(name: str) -> Parts:
    """Return the parts of a stored name; the first part is the field."""
    if not name.startswith("/"):
        return (name,)
    return tuple(part.replace("~1", "/").replace("~0", "~") for part in name[1:].split("/"))


def join(parts: Parts) -> str:
    """Return the stored name for these parts."""
    if len(parts) == 1:
        return parts[0]
    return "".join("/" + part.replace("~", "~0").replace("/", "~1") for part in parts)


def field_of(name: str) -> str:
    """Return the field that a stored name belongs to."""
    return split(name)[0]


def dotted(name: str) -> str:
    """Return a stored name as users write it."""
    return ".".join(split(name))


def unambiguous(name: str) -> str:
    """Return `dotted(name)`, or the stored name if the dotted name could mean something else."""
    return name if {"~", "."} & set(name) else dotted(name)


def is_within(name: str, outer: str) -> bool:
    """Whether `name` refers to `outer` or to a value inside it."""
    return split(name)[: len(split(outer))] == split(outer)


def overlay(lower: Mapping[str, Any], upper: Mapping[str, Any]) -> dict[str, Any]:
    """Combine two layers. A value of the upper layer hides everything that the lower layer sets inside that value."""
    hiding = set(map(split, upper))
    kept = {
        name: value
        for name, value in lower.items()
        if not any(split(name)[:end] in hiding for end in range(1, len(split(name))))
    }
    return {**kept, **upper}


def put(layer: dict[str, Any], name: str, value: object) -> None:
    """Set a value in a layer. If the layer already stores the surrounding group, the group is edited."""
    for inner in [one for one in layer if one != name and is_within(one, name)]:
        del layer[inner]
    group = None if name in layer else _group_of(layer, name)
    if group is None:
        layer[name] = value
    else:
        group[split(name)[-1]] = value


def remove(layer: dict[str, Any], name: str) -> None:
    """Remove a value from a layer, with everything that is set inside it."""
    for inner in [one for one in layer if is_within(one, name)]:
        del layer[inner]
    if (group := _group_of(layer, name)) is not None:
        group.pop(split(name)[-1], None)


def _group_of(layer: dict[str, Any], name: str) -> dict[str, Any] | None:
    """Return the stored object that directly contains `name`, after replacing it with a copy that is safe to edit."""
    parts = split(name)
    for end in range(len(parts) - 1, 0, -1):
        outer = join(parts[:end])
        if outer in layer:
            group = layer[outer] = copy.deepcopy(layer[outer])
            for part in parts[end:-1]:
                group = group.get(part) if isinstance(group, dict) else None
            return group if isinstance(group, dict) else None
    return None
