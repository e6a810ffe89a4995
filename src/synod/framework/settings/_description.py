"""Describes the fields of a settings class for people: the dashboard and `synod settings list` show this.

Everyone who may read the settings may read the description. A default can be a credential, as in
`url: str = os.environ["DATABASE_URL"]`, so a default that may be one is left out.
"""

import dataclasses
import enum
import json
import os
import re
import types
import typing
from collections.abc import Collection, Iterator
from importlib import import_module
from itertools import islice
from typing import Any, Final

from synod.formats.settings import paths
from synod.framework.conversion import ClassField, class_fields

FIELDS_MAX: Final = 300
"""Fields that are described, including those inside groups. With `CHARS_MAX`, the description fits into a znode."""

CHARS_MAX: Final = 200
"""Maximum length of a type, a default or an explanation."""

DEPTH_MAX: Final = 4
"""Maximum depth of groups: a class may contain itself."""

VARIABLE_CHARS_MIN: Final = 8
"""A shorter value of an environment variable, such as `1` or `true`, occurs in defaults by chance."""

_CREDENTIAL_NAME: Final = re.compile(
    r"pass|pwd|secret|token|key|credential|auth|dsn|salt|private|webhook", re.IGNORECASE
)
_CREDENTIAL_TEXT: Final = re.compile(rf'://[^/"]*@|(?:{_CREDENTIAL_NAME.pattern})[\w-]*(?:=|":)', re.IGNORECASE)
"""Finds a URL with a login, and `password=` or `"password":` inside a value."""


class _Unknown(enum.Enum):
    """Why the value of a default is not given."""

    REQUIRED = "required"
    COMPUTED = "computed"
    HIDDEN = "hidden"
    SECRET = "secret"  # noqa: S105 -- the name of a kind
    GROUP = "group"


def describe(model: type, secret: Collection[str]) -> list[dict[str, str]]:
    """Return an entry for each field, and for each field inside a group.

    An entry has the stored `name`, the `type`, the field's explanation `about`, and a `kind`. If the kind is "value",
    `default` is a text of JSON. The other kinds are those of `_Unknown`.
    """
    return list(islice(_entries(model, (), _Unknown.REQUIRED, secret), FIELDS_MAX))


def _entries(model: type, outer: paths.Parts, group: object, secret: Collection[str]) -> Iterator[dict[str, str]]:
    """Yield the entries of a class. `group` is the default of the field that has this class as its type."""
    for member in class_fields(model):
        parts, declared = (*outer, member.keys[0] if outer else member.name), _declared(model, member.name)
        default = _default(member, declared, group)
        entry = {
            "name": paths.join(parts),
            "type": _type_name(member.annotation)[:CHARS_MAX],
            "about": str(getattr(declared, "description", None) or "")[:CHARS_MAX],
        }
        is_group = class_fields(member.annotation) and not getattr(member.annotation, "__pydantic_root_model__", False)
        if parts[0] in secret:
            yield {**entry, "kind": _Unknown.SECRET.value}
        elif is_group and len(parts) < DEPTH_MAX and (isinstance(default, _Unknown) or class_fields(type(default))):
            yield {**entry, "kind": _Unknown.GROUP.value}
            yield from _entries(member.annotation, parts, default, secret)
        else:
            yield {**entry, **_shown(entry["name"], default)}


def _declared(model: type, name: str) -> Any:  # noqa: ANN401 -- pydantic's FieldInfo, a dataclass's Field, or None
    for attribute in ("model_fields", "__pydantic_fields__", "__dataclass_fields__"):
        if name in getattr(model, attribute, ()):
            return getattr(model, attribute)[name]
    return None


def _default(member: ClassField, declared: Any, group: object) -> object:  # noqa: ANN401 -- see `_declared`
    """Return a field's default, or an `_Unknown`. No factory is called: it may be slow, or generate a key."""
    factory = getattr(declared, "default_factory", None)
    has_factory = factory not in (None, dataclasses.MISSING)
    if getattr(declared, "repr", True) is False or getattr(declared, "exclude", None) or group is _Unknown.HIDDEN:
        return _Unknown.HIDDEN
    if has_factory and factory is member.annotation and class_fields(factory) and group is _Unknown.REQUIRED:
        return _Unknown.REQUIRED  # as for a group without a default, the defaults of its own fields apply
    if group is _Unknown.COMPUTED or (has_factory and factory not in (list, dict, frozendict, set, tuple)):
        return _Unknown.COMPUTED
    if group is not _Unknown.REQUIRED:
        return getattr(group, member.name, _Unknown.COMPUTED)
    if hasattr(declared, "is_required"):
        return _Unknown.REQUIRED if declared.is_required() else member.default()
    has_default = has_factory or getattr(declared, "default", dataclasses.MISSING) is not dataclasses.MISSING
    return member.default() if has_default else _Unknown.REQUIRED


def _shown(name: str, default: object) -> dict[str, str]:
    if isinstance(default, _Unknown):
        return {"kind": default.value}
    try:
        written = json.dumps(default, ensure_ascii=False, default=_jsonable)
        written.encode()
    except Exception:  # noqa: BLE001 -- the serializers are the user's code
        return {"kind": _Unknown.COMPUTED.value}
    is_harmless = isinstance(default, int | float | enum.Enum | None) or written in ('""', "[]", "{}")
    if not is_harmless and (_CREDENTIAL_NAME.search(name) or _CREDENTIAL_TEXT.search(written[: 10 * CHARS_MAX])):
        return {"kind": _Unknown.HIDDEN.value}
    if not is_harmless and _is_from_environment(written):
        return {"kind": _Unknown.HIDDEN.value}
    return {"kind": "value", "default": written if len(written) <= CHARS_MAX else f"{written[:CHARS_MAX]}…"}


def _is_from_environment(written: str) -> bool:
    """Whether a text of JSON contains the value of an environment variable."""
    values = (value.strip() for value in os.environ.values())
    return any(
        len(one) >= VARIABLE_CHARS_MIN and json.dumps(one, ensure_ascii=False)[1:-1] in written for one in values
    )


def _jsonable(value: object) -> object:
    return import_module("pydantic_core").to_jsonable_python(value)


def _type_name(kind: object) -> str:
    """Return a type as it is written in code, without the names of modules."""
    origin, inner = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return _type_name(inner[0])
    if origin is typing.Literal:
        return " | ".join(map(repr, inner))
    if origin in (typing.Union, types.UnionType):
        return " | ".join(map(_type_name, inner))
    if inner:
        return f"{_type_name(origin)}[{', '.join(map(_type_name, inner))}]"
    return "None" if kind is type(None) else "..." if kind is ... else str(getattr(kind, "__name__", kind))
