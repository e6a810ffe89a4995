"""Returns the form of a value for a message. The receiver's type is unknown here, so each model must survive its own class."""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import dataclasses
import datetime as dt
import enum
import typing
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from ._compare import differences
from ._details import details_of, with_details
from ._dump import PLAIN, Members, Mismatch, Place, UnsupportedType, are_plain, dump, is_model
from ._fields import stored_fields
from ._message_reader import Reader, exact_copy, reader_of
from ._message_shape import NoShape, in_sent_order, only_type, shape_of
from ._round_trip import omit_defaults

type Write = Callable[[Any], Any]

_AS_TEXT: Final = (dt.date, UUID, Decimal)


class NotExact(Exception):
    """A part of a value has another type than its annotation names."""


def write(value: object, place: Place) -> Any:
    """Return the form of any value.

    Raises:
        Mismatch: a part has no form, or a model would not come back from its form.
    """
    return _checked(value, dump(value, place, keeps_bytes=True), place)


def _checked(value: Any, form: Any, place: Place) -> Any:
    """Replace the form of each outermost model with one that preserves the model."""
    if getattr(type(value), "__parameters__", ()) and _is_plain_dataclass(type(value)):
        # Only the receiver knows the types of its fields.
        return {key: _checked(form.objects[key], part, (*place, key)) for key, part in form.items()}
    if is_model(type(value)):
        return _form_of_model(value, form, place)
    if isinstance(value, Mapping) and not are_plain(value.values()):
        pairs = zip(form.items(), value.values(), strict=True)
        return {key: _checked(item, part, (*place, key)) for (key, part), item in pairs}
    if isinstance(form, list) and not isinstance(value, enum.Enum) and not are_plain(form):
        if hasattr(value, "get_secret_value"):
            return _checked(value.get_secret_value(), form, place)
        items = in_sent_order(value) if isinstance(form, Members) else value
        return [_checked(item, part, (*place, at)) for at, (item, part) in enumerate(zip(items, form, strict=True))]
    return form


def _is_plain_dataclass(kind: object) -> bool:
    return dataclasses.is_dataclass(kind) and not hasattr(kind, "__pydantic_validator__")


def _form_of_model(model: Any, plain: Any, place: Place) -> Any:
    """Prefer the plain form. A field such as `Base64Bytes` reads only what its own serializer writes."""
    try:
        reader = reader_of(model.__class__)
    except UnsupportedType:  # the receiver may have a class of its own, and checks what arrives in it
        return plain
    try:
        return _preserving(model, plain, reader, place)
    except Mismatch:
        with contextlib.suppress(Mismatch):
            return _preserving(model, dump(model, place, with_serializers=True, keeps_bytes=True), reader, place)
        raise


def _preserving(model: object, form: Any, reader: Reader, place: Place) -> Any:
    """Return a form if the model comes back from it, or raise `Mismatch`."""
    shape = shape_of(model, place)
    while True:
        try:
            loaded = reader.read(exact_copy(form), shape, place)
            break
        except Mismatch as error:
            if not omit_defaults(form, error.suspects):
                raise
    if getattr(type(model), "__parameters__", ()):
        return form  # a generic class does not know the types of its fields
    loaded = with_details(loaded, None, "", details_of(model, None, ""), warn=ignore_warning)
    for owner, name, problem in differences(model, loaded, type(model), "root", allows_relatives=True):
        raise Mismatch(place, f"{getattr(owner, '__name__', owner)}.{name} {problem}")
    return form


def ignore_warning(*_problem: object) -> None:
    """A message raises an error for what matters, instead of a warning."""


def exact_writer(annotation: object) -> Write:
    """Return a fast `write` for a dataclass that has a shape. It raises `NotExact` for the values that it cannot vouch for.

    Raises:
        NoShape: the class has a field that needs `write`.
    """
    kind = only_type(annotation)
    origin, inner = typing.get_origin(kind), typing.get_args(kind)
    if origin is list:
        return _list_writer(inner[0])
    if origin is dict and inner[0] is str:
        return _dict_writer(exact_writer(inner[1]))
    if _is_plain_dataclass(kind):
        return _dataclass_writer(kind)
    classes = set(map(type, inner)) if origin is typing.Literal else {kind}
    is_plain = classes <= {*PLAIN, bytes}
    if not (is_plain or kind in _AS_TEXT or isinstance(kind, enum.EnumType)):
        raise NoShape

    def write_scalar(value: Any) -> Any:
        if value is not None and type(value) not in classes:
            raise NotExact
        return value if is_plain else exact_copy(dump(value))

    return write_scalar


def _list_writer(item_type: object) -> Write:
    write_item, plain = exact_writer(item_type), {kind for kind in PLAIN if kind is item_type}

    def write_list(value: Any) -> Any:
        if value is not None and type(value) is not list:
            raise NotExact
        return value if value is None or plain.issuperset(map(type, value)) else [write_item(item) for item in value]

    return write_list


def _dict_writer(write_item: Write) -> Write:
    def write_dict(value: Any) -> Any:
        if value is not None and (type(value) is not dict or not {str}.issuperset(map(type, value))):
            raise NotExact
        return None if value is None else {key: write_item(item) for key, item in value.items()}

    return write_dict


def _dataclass_writer(kind: Any) -> Write:
    fields = {field.name: exact_writer(field.annotation) for field in stored_fields(kind)}

    def write_dataclass(value: Any) -> Any:
        if value is None:
            return None
        if type(value) is not kind or getattr(value, "__dict__", fields).keys() != fields.keys():
            raise NotExact
        return {name: write_field(getattr(value, name, NotExact)) for name, write_field in fields.items()}

    return write_dataclass
