"""The names and basic types of a settings class, in a form that programs without the class can use.

Instances store it in the cell, so that `synod settings` can detect a misspelled name, and can tell text from JSON. It contains
no values, because a default may be a password.

A shape is a table in which nodes refer to each other by index, because a model may contain itself.
"""

import collections.abc
import decimal
import enum
import re
import typing
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from synod.framework.conversion import alternatives, class_fields
from synod.runtime.annotations import with_arguments

_SCALARS: Final = (
    (type(None), "null"),
    (bool, "bool"),
    (int, "int"),
    (float, "float"),
    (decimal.Decimal, "decimal"),
    (str, "text"),
)


@dataclass(eq=False)
class ShapeNode:
    """One type that a value may have.

    Attributes:
        kind: "object", "list", "any", "secret", "other" (such as a date or a URL), or a name from `_SCALARS`.
        fields: the known keys of an object.
        aliases: other spellings of those keys.
        rest: the items of a list, or the values under any other key of an object; empty if other keys are unknown.
            A field that is or contains a secret has the kind "secret" as a whole, and its declared type as `rest`.
    """

    kind: str
    fields: dict[str, Shape] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)
    rest: Shape = ()


type Shape = tuple[ShapeNode, ...]
"""The types that a value may have: those of a union, or those of several builds."""

ANY: Final[Shape] = (ShapeNode("any"),)


def kinds(shape: Shape) -> set[str]:
    """Return the kinds of a shape's nodes."""
    return {node.kind for node in shape}


def child(shape: Shape, key: str) -> tuple[str, Shape]:
    """Return the stored spelling of a key and the shape of its value. The shape is empty if the key is unknown."""
    objects = [node for node in shape if node.kind == "object"]
    if not any(key in node.fields for node in objects):
        key = next((node.aliases[key] for node in objects if key in node.aliases), key)
    found = [one for node in objects for one in node.fields.get(key, node.rest)]
    return key, (*found, *(ANY if kinds(shape) & {"any", "other", "secret"} else ()))


def items(shape: Shape) -> Shape:
    """Return the shape of a list's items; empty if the value cannot be a list."""
    found = [one for node in shape if node.kind == "list" for one in node.rest]
    return (*found, *(ANY if "any" in kinds(shape) else ()))


def shape_of(model: type, secret: Iterable[str]) -> Shape:
    """Describe a settings class. Its own fields are stored by name, and those of nested models by the key that they read."""
    root, seen = ShapeNode("object"), dict[int, ShapeNode]()
    for member in class_fields(model):
        root.fields[member.name] = _describe(member.annotation, seen)
        root.aliases.update(dict.fromkeys(member.keys, member.name))
    for name in secret:
        root.fields[name] = (ShapeNode("secret", rest=root.fields.get(name, ())),)
    return (root,)


def is_secret(kind: object) -> bool:
    """Whether a type is `SecretStr` or one of its relatives, or a subclass of one."""
    return isinstance(kind, type) and any(re.match(r"Secrets?(?![a-z])", base.__name__) for base in kind.__mro__)


def _describe(annotation: object, seen: dict[int, ShapeNode]) -> Shape:
    return tuple(node for kind in alternatives(annotation) for node in _describe_plain(kind, seen))


def _describe_plain(kind: Any, seen: dict[int, ShapeNode]) -> Shape:  # noqa: ANN401 -- any annotation
    origin, inner = typing.get_origin(kind) or kind, typing.get_args(kind)
    if is_secret(origin):
        return (ShapeNode("secret"),)
    if origin is typing.Literal or isinstance(origin, enum.EnumMeta):
        choices = [getattr(one, "value", one) for one in inner or kind]
        return tuple(ShapeNode(name) for name in dict.fromkeys(_scalar(type(one)) for one in choices))
    if origin in (Any, object) or not isinstance(origin, type):
        return ANY
    if id(kind) in seen:  # annotations need not be hashable
        return (seen[id(kind)],)
    if fields := class_fields(origin):
        node = seen[id(kind)] = ShapeNode("object", rest=ANY if _reads_other_keys(origin) else ())
        if getattr(origin, "__pydantic_root_model__", False):
            node.kind = "any"  # for references from inside the model itself
            shape = _describe(fields[0].annotation, seen)
            del seen[id(kind)]
            return shape
        node.fields.update(dict.fromkeys(getattr(origin, "model_computed_fields", ()), ANY))
        for member in fields:
            node.fields[member.keys[0]] = _describe(with_arguments(member.annotation, kind), seen)
            node.aliases.update(dict.fromkeys((member.name, *member.keys), member.keys[0]))
        return (node,)
    if issubclass(origin, collections.abc.Mapping):
        node = seen[id(kind)] = ShapeNode("object")
        node.rest = _describe(inner[-1], seen) if len(inner) == 2 else ANY
        return (node,)
    if issubclass(origin, collections.abc.Sequence | collections.abc.Set) and not issubclass(origin, str | bytes):
        node = seen[id(kind)] = ShapeNode("list")
        node.rest = tuple(item for one in inner if one is not ... for item in _describe(one, seen)) or ANY
        return (node,)
    return (ShapeNode(_scalar(origin)),)


def _scalar(kind: type) -> str:
    return next((name for base, name in _SCALARS if issubclass(kind, base)), "other")


def _reads_other_keys(model: Any) -> bool:  # noqa: ANN401 -- a model, a dataclass or a typed dictionary
    """Whether keys other than the fields' names may be meaningful to a model."""
    config = getattr(model, "model_config", None) or getattr(model, "__pydantic_config__", {})
    validators = getattr(getattr(model, "__pydantic_decorators__", None), "model_validators", {})
    aliases = [one.validation_alias for one in getattr(model, "model_fields", {}).values()]
    return (
        config.get("extra") == "allow"
        or any(one.info.mode != "after" for one in validators.values())
        or any(hasattr(one, "path") for alias in aliases for one in (alias, *getattr(alias, "choices", ())))
    )


def encode(shape: Shape) -> list[dict[str, Any]]:
    """Return the table for the shape of a class. The first row is the class itself."""
    nodes = list(shape)
    indexes = {node: index for index, node in enumerate(nodes)}

    def refer(inner: Shape) -> list[int]:
        for node in inner:
            if indexes.setdefault(node, len(nodes)) == len(nodes):
                nodes.append(node)
        return [indexes[node] for node in inner]

    table = []
    for node in nodes:  # the list grows while it is being read
        row = {
            "kind": node.kind,
            "fields": {key: refer(inner) for key, inner in node.fields.items()},
            "aliases": {alias: key for alias, key in node.aliases.items() if alias != key},
            "rest": refer(node.rest),
        }
        table.append({column: content for column, content in row.items() if content})
    return table


def decode(table: Any) -> Shape:  # noqa: ANN401 -- JSON from the cell
    """Read a table; the result is empty if the table is malformed."""
    try:
        nodes = [ShapeNode(str(row["kind"])) for row in table]
        for node, row in zip(nodes, table, strict=True):
            node.fields = {key: tuple(nodes[one] for one in inner) for key, inner in row.get("fields", {}).items()}
            node.aliases = {alias: str(key) for alias, key in row.get("aliases", {}).items()}
            node.rest = tuple(nodes[one] for one in row.get("rest", ()))
    except LookupError, TypeError, AttributeError:
        return ()
    return tuple(nodes[:1])
