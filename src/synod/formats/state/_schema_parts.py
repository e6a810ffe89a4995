"""Reads the keywords of a published JSON Schema that lead elsewhere: references, unions, and the further names of a field.

Each program walks a schema in its own way, and uses these functions at each part. Whatever has another form counts as absent.
"""

from typing import Any

from synod.formats import list_of

type SchemaPart = dict[str, Any]


def reference_of(part: SchemaPart) -> str:
    """Return the name of the definition that a part refers to, or ""."""
    return str(part.get("$ref", "")).rpartition("/")[2]


def definitions_of(root: SchemaPart) -> dict[str, Any]:
    """Return the definitions of a whole schema by their names."""
    definitions = root.get("$defs")
    return definitions if isinstance(definitions, dict) else {}


def resolved(part: object, root: SchemaPart) -> SchemaPart:
    """Return a part together with the definition that it refers to. Its own keywords, such as a default, take precedence."""
    if not isinstance(part, dict):
        return {}
    definition = definitions_of(root).get(reference_of(part)) if "$ref" in part else None
    return definition | part if isinstance(definition, dict) else part


def union_members(part: SchemaPart) -> list[Any]:
    """Return the members of a union, or an empty list for any other part.

    Before 2.9, pydantic wraps a reference in `allOf` if the field has keywords of its own. That is a union with one member.
    """
    if members := list_of(part, "anyOf") or list_of(part, "oneOf"):
        return members
    wrapped = list_of(part, "allOf")
    return wrapped if len(wrapped) == 1 and "type" not in part else []


def plain_parts(part: object, root: SchemaPart, outer: tuple[str, ...] = ()) -> list[SchemaPart]:
    """Follow references and unions, and return the parts at which they end. `outer` has the definitions on the way."""
    if not isinstance(part, dict):
        return []
    if name := reference_of(part):
        return [] if name in outer else plain_parts(definitions_of(root).get(name), root, (*outer, name))
    if members := union_members(part):
        return [plain for member in members for plain in plain_parts(member, root, outer)]
    return [part]


def field_names(name: str, field: SchemaPart) -> tuple[str, ...]:
    """Return the names under which a field is read, in that order. The first is the name under which it is stored."""
    return (name, *map(str, list_of(field, "x-names")))
