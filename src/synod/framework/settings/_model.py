"""The user's class for settings: a pydantic model or a dataclass.

pydantic checks and converts the values of its models. The fields of a dataclass have plain types, which are checked here; its
`__post_init__` may check more.
"""

import contextlib
import dataclasses
import json
import types
import typing
from collections.abc import Mapping
from importlib import import_module
from typing import Any, Final

from synod.base import UserError, read_json
from synod.formats.settings import paths
from synod.framework.conversion import class_fields
from synod.runtime.annotations import aliased_types, field_types

from ._defaults import GeneratedDefaults, restore
from ._description import describe
from ._errors import Invalid
from ._input import InputReader, parse_json
from ._shape import is_secret, shape_of

PLAIN: Final = (bool, int, float, str)


class Model[T]:
    """Adapts the user's settings class: lists its fields, validates values and builds instances.

    Attributes:
        name: of the class.
        fields: their names.
        required: the fields without a default.
        secret: the fields whose values must not be stored in the cell, as they are a secret or contain one.
        shape: the names and basic types of the fields, at any depth.
        description: the fields with their types and defaults, for people.
        reads_nested_variables: whether the class itself fills groups from variables, as pydantic-settings can.

    Raises:
        UserError: the class is neither a pydantic model nor a dataclass with plain fields.
    """

    def __init__(self, model: type[T]) -> None:
        if dataclasses.is_dataclass(typing.get_origin(model)):
            raise UserError(
                f"Settings needs a class, and {model!r} is an alias. Define a subclass of it, and pass that."
            )
        self._model = model
        self.name = model.__name__
        self._types: dict[str, Any] = {}
        self._keys: dict[str, str] = {}
        self._is_pydantic = hasattr(model, "model_validate") and hasattr(model, "model_fields")
        if self._is_pydantic:
            for name, field in model.model_fields.items():  # type: ignore[attr-defined]  # looked up just above
                self._types[name] = field.annotation
                self._keys[name] = _input_name(name, field)
            self.required = frozenset(name for name, field in model.model_fields.items() if field.is_required())  # type: ignore[attr-defined]  # as above
        elif dataclasses.is_dataclass(model) and isinstance(model, type):
            hints = field_types(model)
            self._types = {field.name: hints[field.name] for field in dataclasses.fields(model) if field.init}
            self._keys = {name: name for name in self._types}
            missing = dataclasses.MISSING
            self.required = frozenset(
                field.name
                for field in dataclasses.fields(model)
                if field.init and field.default is missing and field.default_factory is missing
            )
            for name, kind in self._types.items():
                if not _is_plain(kind):
                    raise UserError(
                        f"{self.name}.{name} has the type {_said(kind)}, which is not supported in a dataclass. Use bool, "
                        "int, float, str, None, or lists and dictionaries of these. For other types, use a pydantic model."
                    )
        else:
            raise UserError(f"Settings needs a pydantic model or a dataclass, not {model!r}")
        self.fields = tuple(self._types)
        self.secret = frozenset(name for name, kind in self._types.items() if _has_secret(kind))
        self.shape = shape_of(model, self.secret)
        self.description = describe(model, self.secret)
        self.reads_nested_variables = bool(getattr(model, "model_config", {}).get("env_nested_delimiter"))
        self._members = {member.name: member for member in class_fields(model)}
        self._generated = GeneratedDefaults()

    def make(self, values: Mapping[str, Any]) -> T:
        """Return an object with these values, and the defaults for the rest. A generated default never changes.

        Raises:
            Invalid: a value is wrong, or one without a default is missing.
        """
        try:
            given = self._input(values)
            made = self._construct(given)
            if firsts := self._generated.changed(made, given):
                made = self._with_first_defaults(made, given, firsts)
        except Invalid:
            raise
        except Exception as refusal:  # the validators are the user's code, and may raise anything
            invalid = Invalid(f"{self.name} rejected the values: {_reason(refusal)}")
            details = refusal.errors() if hasattr(refusal, "errors") and callable(refusal.errors) else ()
            keys = {key for one in details for key in one["loc"][:1]}
            invalid.fields = frozenset(name for name, key in self._keys.items() if keys & {name, key})
            raise invalid from refusal
        return made

    def _input(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the input for the class: whole fields first, then single values inside them."""
        given: dict[str, Any] = {}
        for stored in sorted(values, key=lambda stored: len(paths.split(stored))):
            name, *inside = paths.split(stored)
            if name in self._keys:
                key = self._keys[name]
                if inside and key not in given:
                    given[key] = self._generated.default((key,), self._members[name])
                given[key] = self._generated.assign(
                    given.get(key), self._types[name], tuple(inside), values[stored], (key,)
                )
        return given

    def _construct(self, given: Mapping[str, Any]) -> T:
        if self._is_pydantic:
            return self._validated(given)
        for name, value in given.items():
            if not _fits(value, self._types[name]):
                invalid = Invalid(
                    f"{name} = {json.dumps(value, default=repr)} is not of type {_said(self._types[name])}"
                )
                invalid.fields = frozenset({name})
                raise invalid
        return self._model(**{name: _converted(value, self._types[name]) for name, value in given.items()})

    def _with_first_defaults(self, made: T, given: dict[str, Any], firsts: Mapping[paths.Parts, Any]) -> T:
        """Make the object again, so that validators that derive values from a generated default see its first value."""
        complete = given
        for parts, value in firsts.items():
            complete = self._generated.assign(complete, self._model, parts, value)
        with contextlib.suppress(Exception):  # a class does not validate its defaults, and may reject them as input
            made = self._construct(complete)
        restore(made, given, firsts)  # for the same reason, a validator may have converted them
        return made

    def _validated(self, given: Mapping[str, Any]) -> T:
        """Have pydantic make the object. A strict model takes the text of a date or an enum only from JSON."""
        model: Any = self._model
        try:
            made: T = model.model_validate(given)
        except ValueError:
            made = model.model_validate_json(json.dumps(given, default=_jsonable))
        return made

    def plain(self, name: str, value: Any) -> Any:  # noqa: ANN401 -- the value of any field
        """Return a value as JSON has it: `now` has objects such as dates, enums and other models, which can be given back.

        Raises:
            Invalid: it is a model that does not read what it writes.
        """
        if not self._is_pydantic or _is_json(value):
            return value
        if name not in self._types:  # a value inside a field
            with contextlib.suppress(ValueError):  # a value that is not JSON is refused later
                return _jsonable(value, by_alias=False)
            return value
        try:
            alone = self._model.model_construct(**{name: value})  # type: ignore[attr-defined]  # a pydantic model
            dumps = [alone.model_dump(mode="json", include={name}, by_alias=by, warnings=False) for by in (True, False)]
        except Exception:  # noqa: BLE001 -- the class is the user's code; a value that is not JSON is refused later
            return value
        forms = [next(iter(written.values()), value) for written in dumps]
        same = [self._reads_back(name, form, value) for form in forms]
        if same == [False, False] and hasattr(value, "model_dump") and name not in self.secret:
            raise Invalid(
                f"{type(value).__name__} cannot be restored from its own JSON output. Nothing was published. Pass "
                f"{name} as a dictionary."
            )
        return forms[same.index(True) if True in same else 0]

    def _reads_back(self, name: str, written: object, value: object) -> bool | None:
        """Whether a field reads JSON as the value that it was made from; None if that cannot be told."""
        with contextlib.suppress(Exception):  # the class is the user's code
            adapter = import_module("pydantic").TypeAdapter(self._types[name])
            read = adapter.validate_json(json.dumps(written))
            return bool(adapter.dump_python(read, warnings=False) == adapter.dump_python(value, warnings=False))
        return None

    def takes(self, values: Mapping[str, Any]) -> bool:
        """Whether `make` accepts these values."""
        try:
            self.make(values)
        except Invalid:
            return False
        return True

    def parse(self, name: str, text: str) -> Any:  # noqa: ANN401 -- the value of any field
        """Return the value that a text from outside stands for: JSON where the field is no text."""
        if _is_text(self._types[name]):
            return text
        try:
            value = read_json(text.encode(errors="surrogateescape"))
        except ValueError:
            return text  # pydantic converts more, such as durations; a dataclass refuses it
        is_misread = _is_only_text(self._types[name]) and not isinstance(value, str | None)  # such as a code of digits
        with contextlib.suppress(ValueError, Invalid):  # read it again, to keep the digits of a Decimal
            value = InputReader(self.shape, force=True).read({name: parse_json(text)})[name]
        return text if is_misread else value


def _jsonable(value: object, *, by_alias: bool = True) -> object:
    return import_module("pydantic_core").to_jsonable_python(value, by_alias=by_alias)


def _is_json(value: object) -> bool:
    try:
        json.dumps(value)
    except TypeError, ValueError, RecursionError:
        return False
    return True


def _input_name(name: str, field: Any) -> str:  # noqa: ANN401 -- pydantic's FieldInfo
    """Return the name under which pydantic expects a value."""
    alias = field.validation_alias or field.alias
    names = [one for one in (alias, *getattr(alias, "choices", ())) if isinstance(one, str)]
    if alias is not None and not names:
        raise UserError(
            f"the field {name} has an AliasPath, which Settings does not support. Use a string as its alias."
        )
    return names[0] if names else name


def _reason(refusal: Exception) -> str:
    """Return one sentence: pydantic's own text has several lines, with links."""
    details = getattr(refusal, "errors", None)
    if not callable(details):
        return str(refusal) or type(refusal).__name__
    return "; ".join(f"{'.'.join(map(str, one['loc'])) or 'the model'}: {one['msg']}" for one in details())


def _said(kind: object) -> str:
    return kind.__name__ if isinstance(kind, type) and not typing.get_args(kind) else str(kind).replace("typing.", "")


def _options(kind: object) -> tuple[object, ...]:
    """Return the types of a union, or the type itself."""
    is_union = typing.get_origin(kind) in (typing.Union, types.UnionType)
    return typing.get_args(kind) if is_union else (kind,)


def _inside(kind: object) -> tuple[object, ...]:
    """Return the types of the fields of a model, a dataclass or a typed dictionary."""
    if not isinstance(kind, type):
        return ()
    if hasattr(kind, "model_fields"):
        return tuple(field.annotation for field in kind.model_fields.values())
    if dataclasses.is_dataclass(kind) or issubclass(kind, dict | tuple):
        with contextlib.suppress(NameError, TypeError):  # it names a class that is local to a function
            return tuple(field_types(kind).values())
    return ()


def _has_secret(kind: object, above: tuple[object, ...] = ()) -> bool:
    """Whether a type is a secret, or has one inside: in a list, or as a field of another model."""
    if is_secret(typing.get_origin(kind) or kind):
        return True
    inner = (*typing.get_args(kind), *_inside(typing.get_origin(kind) or kind), *aliased_types(kind))
    return any(_has_secret(one, (*above, kind)) for one in inner if one not in above and one is not kind)


def _is_text(kind: object) -> bool:
    return any(one is str or (is_secret(one) and not _inside(one)) for one in _options(kind))


def _is_only_text(kind: object) -> bool:
    """Whether all values of a type are texts, or None."""
    origin, inner = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Literal:
        return all(isinstance(one, str) for one in inner)
    if origin is typing.Annotated or is_secret(origin):
        return _is_only_text(inner[0])
    if origin in (typing.Union, types.UnionType):
        return all(_is_only_text(one) for one in inner if one is not type(None))
    return kind is str or (is_secret(kind) and not _inside(kind)) or any(map(_is_only_text, aliased_types(kind)))


def _is_plain(kind: object) -> bool:
    for one in _options(kind):
        origin, inner = typing.get_origin(one), typing.get_args(one)
        if one in PLAIN or one in (type(None), list, dict, frozendict) or origin is typing.Literal:
            continue
        if origin not in (list, dict, frozendict) or not all(map(_is_plain, inner)):
            return False
    return True


def _fits(value: object, kind: object) -> bool:
    for one in _options(kind):
        origin, inner = typing.get_origin(one) or one, typing.get_args(one)
        if origin is typing.Literal:
            fits = any(value == choice and type(value) is type(choice) for choice in inner)
        elif origin is float:
            fits = isinstance(value, int | float) and not isinstance(value, bool)
        elif origin is int:
            fits = isinstance(value, int) and not isinstance(value, bool)
        elif origin is list and inner:
            fits = isinstance(value, list) and all(_fits(item, inner[0]) for item in value)
        elif origin in (dict, frozendict):
            fits = isinstance(value, dict | frozendict) and (
                not inner or all(_fits(key, inner[0]) and _fits(item, inner[1]) for key, item in value.items())
            )
        else:
            fits = isinstance(value, typing.cast("type", origin))
        if fits:
            return True
    return False


def _converted(value: Any, kind: object) -> Any:  # noqa: ANN401 -- the value of any field
    """Return a whole number as a float where the field is one: JSON does not tell 5 from 5.0."""
    return float(value) if kind is float else _with_mappings(value, kind)


def _with_mappings(value: Any, kind: object) -> Any:  # noqa: ANN401 -- as above
    """Return a value that fits a type with each dictionary as the `dict` or `frozendict` that the type names."""
    if not isinstance(value, list | dict | frozendict):
        return value
    option = next(one for one in _options(kind) if _fits(value, one))
    build: Any = typing.get_origin(option) or option
    if not (inner := typing.get_args(option)):
        return build(value)
    if isinstance(value, list):
        return [_with_mappings(item, inner[0]) for item in value]
    return build({key: _with_mappings(item, inner[1]) for key, item in value.items()})
