"""A uniform view of the fields of pydantic models, dataclasses and typed dictionaries."""

import dataclasses
import functools
import types
import typing
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from synod.base import UserError
from synod.runtime.annotations import aliased_types, annotated_names, field_types

from ._pydantic_parts import check_pydantic_class


class ClassField(NamedTuple):
    """A field of a class.

    Attributes:
        name: the name of the attribute.
        keys: the names under which the class reads the field's value, the preferred name first.
        annotation: the field's type.
        default: returns the default value, or None if the field has no default that can be computed in isolation.
        has_factory: whether the default comes from a `default_factory` without arguments.
        has_default: whether `default` returns a real default.
        factory: the `default_factory`, with `has_factory`.
    """

    name: str
    keys: tuple[str, ...]
    annotation: Any
    default: Callable[[], Any] = lambda: None
    has_factory: bool = False
    has_default: bool = False
    factory: object = None


def class_fields(kind: object) -> tuple[ClassField, ...]:
    """Return the fields of a class, or nothing if it is not a model, a dataclass or a typed dictionary."""
    if not isinstance(kind, type):
        return ()
    described = getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", None)
    if described:
        check_pydantic_class(kind)
        return tuple(_of_pydantic(name, field) for name, field in described.items())
    if dataclasses.is_dataclass(kind):
        hints = _hints(kind)
        return tuple(_of_dataclass(one, hints.get(one.name, Any)) for one in dataclasses.fields(kind) if one.init)
    if issubclass(kind, dict) and hasattr(kind, "__total__"):
        hints = _hints(kind)
        return tuple(ClassField(name, (name,), hints.get(name, Any)) for name in annotated_names(kind))
    return ()


def stored_fields(kind: type) -> tuple[ClassField, ...]:
    """Return the fields of a model or a dataclass, including those with `init=False`, which are stored like any other."""
    if hasattr(kind, "__pydantic_validator__") or not dataclasses.is_dataclass(kind):
        return class_fields(kind)
    hints = _hints(kind)
    return tuple(_of_dataclass(field, hints.get(field.name, Any)) for field in dataclasses.fields(kind))


def alternatives(kind: object, *, as_written: bool = False) -> tuple[Any, ...]:
    """Return the plain types behind unions, `Annotated`, `NewType` and type aliases. `as_written` ignores an alias's arguments."""
    origin, inner = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        return tuple(one for option in inner for one in alternatives(option, as_written=as_written))
    if origin is typing.Annotated:
        return alternatives(inner[0], as_written=as_written)
    if aliased := aliased_types(origin if as_written and origin else kind):
        return alternatives(aliased[0], as_written=as_written)
    return (kind,)


@functools.lru_cache(maxsize=1024)
def has_parameters(model: type) -> bool:
    """Return whether a model may contain a generic class or alias, outside the classes that pydantic validates."""
    seen: set[int] = set()
    parts: list[Any] = [model]
    for part in parts:
        origin = typing.get_origin(part) or part
        if id(part) not in seen and not hasattr(origin, "__pydantic_validator__"):
            if hasattr(origin, "__parameters__") and origin is not types.UnionType:
                return True
            seen.add(id(part))
            fields = stored_fields(origin) if isinstance(origin, type) else ()
            parts += [*typing.get_args(part), *aliased_types(part), *(field.annotation for field in fields)]
    return False


def check_annotations(kind: type) -> None:
    """Raise `UserError` for a plain dataclass with an undefined name in an annotation. That hides the types of all its fields."""
    if hasattr(kind, "__pydantic_validator__"):
        return
    try:
        typing.get_type_hints(kind)
    except (NameError, TypeError) as error:
        raise UserError(
            f"an annotation of {kind.__name__} cannot be resolved: {error}. Define or import each of its types at "
            "module level, outside `if TYPE_CHECKING:`, and before you declare the table or view."
        ) from None


def _hints(kind: type) -> Mapping[str, Any]:
    try:
        return field_types(kind)
    except NameError, TypeError:  # an annotation refers to a class that is local to a function
        return {}


def _of_pydantic(name: str, field: Any) -> ClassField:  # noqa: ANN401 -- pydantic's FieldInfo
    alias = field.validation_alias or field.alias
    keys = tuple(one for one in (alias, *getattr(alias, "choices", ())) if isinstance(one, str))
    member = ClassField(name, keys or (name,), field.annotation)
    if field.is_required() or getattr(field, "default_factory_takes_validated_data", False):
        return member
    return member._replace(
        default=lambda: field.get_default(call_default_factory=True),
        has_factory=field.default_factory is not None,
        has_default=True,
        factory=field.default_factory,
    )


def _of_dataclass(field: dataclasses.Field[Any], annotation: object) -> ClassField:
    member = ClassField(field.name, (field.name,), annotation)
    if field.default_factory is not dataclasses.MISSING:
        factory = field.default_factory
        return member._replace(default=factory, has_factory=True, has_default=True, factory=factory)
    return (
        member
        if field.default is dataclasses.MISSING
        else member._replace(default=lambda: field.default, has_default=True)
    )
