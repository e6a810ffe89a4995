"""Predicts the form in which a field stores some bytes, so that a filter can look for that form."""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import enum
import functools
import typing
from typing import Annotated, Any, Literal

from ._byte_fields import byte_fields
from ._bytes import Binary, parse_bytes
from ._dump import Mismatch, Utf8, dump
from ._fields import alternatives
from ._load import load


def allows_bytes(annotation: object) -> bool:
    """Whether a value of this type can be stored as bytes."""
    for option in alternatives(annotation):
        if typing.get_origin(option) is Literal or isinstance(option, enum.EnumType):
            values = [getattr(choice, "value", choice) for choice in typing.get_args(option) or option]
            if any(isinstance(value, bytes) for value in values):
                return True
        elif option in (bytes, bytearray) or getattr(option, "__name__", None) == "SecretBytes":
            return True
    return False


def stored_bytes(model: Any, name: str, given: object) -> object:
    """Return the JSON that a save writes for a value of a field. Anything but bytes has its ordinary form.

    Raises:
        Mismatch: only a whole record can tell.
    """
    form = given if isinstance(given, Binary) else dump(given)
    if not isinstance(form, Utf8 | Binary) or name not in getattr(model, "model_fields", ()):
        return form
    if isinstance(form, Binary) and _has_own_encoding(model, name):
        raise Mismatch((name,), "the methods of its class decide how its bytes are stored")
    record = dump(_holder(model, name).model_construct(value=parse_bytes(form)))
    [field] = byte_fields([record])
    while True:
        with contextlib.suppress(Mismatch):
            if isinstance(again := dump(load(record, field.owner))["value"], Utf8 | Binary) and again == form:
                break
        if not field.try_next():
            break
    return record["value"]


def _has_own_encoding(model: Any, name: str) -> bool:
    decorators = model.__pydantic_decorators__
    return all(
        any({name, "*"} & set(decorator.info.fields) for decorator in group.values())
        for group in (decorators.field_serializers, decorators.field_validators)
    )


@functools.lru_cache(maxsize=1024)
def _holder(model: Any, name: str) -> Any:
    """Return a model with only this field, as `value`."""
    import pydantic

    field = model.model_fields[name]
    annotation: Any = Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation
    options = ("ser_json_bytes", "val_json_bytes", "arbitrary_types_allowed")
    config: Any = {option: model.model_config[option] for option in options if option in model.model_config}
    described = pydantic.Field(exclude=field.exclude)  # the serializer does not write such a field
    return pydantic.create_model(model.__name__, __config__=config, value=(annotation, described))
