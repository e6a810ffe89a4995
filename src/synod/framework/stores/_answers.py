"""Convert `write.answer` to and from the JSON in `synod_answers`.

The first caller gets the answer as decoded from that JSON too, so a retry cannot get a different response.
"""

# ruff: noqa: ANN401 -- pydantic is optional, and an answer can have any type

import dataclasses
import datetime as dt
import decimal
import enum
import functools
import json
import uuid
from types import MappingProxyType
from typing import Any, Final

from synod.base import UserError

ANSWER_BYTES_MAX: Final = 1 << 20
"""Maximum size of an answer, as JSON in ASCII: 1 MiB. It is read again for each repeat of the request."""


def encode(answer: object, returns: object) -> str:
    """Return an answer as JSON, in ASCII, so that a database with any encoding can hold it.

    Raises:
        UserError: JSON cannot represent the answer, it does not have the declared type, or it is too long.
    """
    try:
        plain = _plain(answer) if returns is None else _dump(answer, adapter_of(returns))
        text = json.dumps(plain, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError, RecursionError) as error:
        advice = (
            "Use JSON types, pydantic models, dataclasses, dates and times, UUID, Decimal and enums, or declare the "
            "type with returns="
            if returns is None
            else f"Set write.answer to a value of the type {returns!r}"
        )
        raise UserError(
            f"write.answer cannot be stored as JSON: {_summary(error)}. Nothing was written. {advice}."
        ) from error
    if len(text) > ANSWER_BYTES_MAX:
        raise UserError(
            f"write.answer has {len(text):,} bytes as JSON, but synod.fenced stores up to {ANSWER_BYTES_MAX:,}. "
            "Nothing was written. Store the data in one of your own tables, and set write.answer to its key."
        )
    return text


def decode(text: str, returns: object) -> Any:
    """Return a stored answer, as the declared type if there is one.

    Raises:
        UserError: the stored answer does not fit the type, for example because a new release has added a required field.
    """
    if returns is None:
        return json.loads(text)
    try:
        return adapter_of(returns).validate_json(text)
    except ValueError as error:
        raise UserError(
            f"This request was applied earlier, but its stored answer does not fit returns={returns!r}: "
            f"{_summary(error)}. The request was not applied again. Give new fields a default, because answers are "
            "kept for 24 hours."
        ) from error


@functools.lru_cache(maxsize=1024)
def adapter_of(returns: Any) -> Any:
    """Return pydantic's adapter for a type.

    Raises:
        UserError: pydantic is not installed, or it does not support the type.
    """
    try:
        import pydantic
    except ImportError as error:
        raise UserError("synod.fenced(returns=...) needs pydantic 2. Nothing was written. Install pydantic.") from error
    try:
        adapter = pydantic.TypeAdapter(returns)
    except pydantic.PydanticUserError as error:
        raise UserError(
            f"pydantic does not support returns={returns!r}. Nothing was written. Pass the response model, not an ORM "
            "class."
        ) from error
    is_table = hasattr(returns, "__table__") and hasattr(returns, "model_validate")
    return _TableAdapter(returns, adapter) if is_table else adapter


class _TableAdapter:
    """The adapter for a table class of SQLModel. Its constructor, which pydantic calls, would leave a `Decimal` a string."""

    def __init__(self, model: Any, adapter: Any) -> None:
        self._model = model
        self.dump_python = adapter.dump_python

    def validate_python(self, answer: object, **_: object) -> Any:
        if isinstance(answer, self._model):  # this loads expired columns, and leaves out relationships
            answer = {name: getattr(answer, name) for name in self._model.model_fields}
        return self._model.model_validate(answer, from_attributes=True)

    def validate_json(self, text: str) -> Any:
        return self._model.model_validate(json.loads(text))


def _dump(answer: object, adapter: Any) -> object:
    """Return the JSON form from which `decode` rebuilds the answer. A model reads either its aliases or its field names."""
    value = adapter.validate_python(answer, from_attributes=True)
    for by_alias in (True, False):
        dump = functools.partial(adapter.dump_python, mode="json", by_alias=by_alias, round_trip=True)
        plain = dump(value)
        try:
            if dump(adapter.validate_json(json.dumps(plain))) == plain:
                return plain
        except ValueError:
            continue
    raise ValueError(
        "its type does not read back the JSON that it writes (check for excluded fields, and for validators or "
        "serializers that change a value)"
    )


def _plain(value: Any) -> Any:
    """Replace the types that web frameworks serialize with their JSON forms. Leave the rest to `json.dumps`."""
    match value:
        case enum.Enum():
            return _plain(value.value)
        case str() | int() | float() | None:
            return value
        case dict() | frozendict() | MappingProxyType():
            return {key if isinstance(key, tuple) else _plain(key): _plain(item) for key, item in value.items()}
        case list() | tuple():
            return [_plain(item) for item in value]
        case dt.date() | dt.time():
            return value.isoformat()
        case dt.timedelta():
            return value.total_seconds()
        case uuid.UUID() | decimal.Decimal():
            return str(value)
    if hasattr(type(value), "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if dataclasses.is_dataclass(type(value)):
        return {field.name: _plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    return value


def _summary(error: Exception) -> str:
    """Describe an error without the values that pydantic quotes, which may be personal data."""
    if not hasattr(error, "errors"):
        return str(error)
    return "; ".join(f"{'.'.join(map(str, one['loc'])) or 'answer'}: {one['msg']}" for one in error.errors()[:3])
