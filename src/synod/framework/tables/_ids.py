"""Converts the ID fields of a record to text and back. An ID may be given as text from a URL, so `5` and `"05"` are one ID."""

import datetime as dt
import enum
import typing
from collections.abc import Callable
from decimal import Decimal
from typing import Final, Literal
from uuid import UUID

from synod.base import UserError
from synod.framework.conversion import ClassField, alternatives, check_annotations, dump, text_of

_PARSERS: Final[dict[type, Callable[[str], object]]] = {
    bool: lambda text: {"true": True, "false": False}[text.lower()],  # before int, its base class
    int: int,
    float: float,
    Decimal: Decimal,
    UUID: UUID,
    dt.datetime: dt.datetime.fromisoformat,  # before date, its base class
    dt.date: dt.date.fromisoformat,
    dt.time: dt.time.fromisoformat,
    str: str,
}
_PYDANTIC_TYPES: Final[dict[str, type]] = {
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), dt.datetime),
    **dict.fromkeys(("PastDate", "FutureDate"), dt.date),
    "EmailStr": str,
}
_INT_END: Final = 2**63
_SCALARS: Final = (*_PARSERS, enum.Enum)


class IdField:
    """A field that is a part of the key.

    Attributes:
        name: of the attribute.
        stored_names: under which a state may have the field, the preferred name first.
        key_type: what a key template would declare for the field, if anything.

    Raises:
        UserError: the field's type has no text.
    """

    def __init__(self, field: ClassField, model: type) -> None:
        self.name, self.stored_names = field.name, tuple(dict.fromkeys((*field.keys, field.name)))
        options = [option for option in alternatives(field.annotation) if option is not type(None)]
        if len(options) != 1 or (parse := _parser_of(options[0])) is None:
            check_annotations(model)
            raise UserError(
                f"{model.__name__}.{field.name} cannot be an ID. Its type must be one of str, int, UUID, a date, a "
                "datetime or an enum, and must be available at module level."
            )
        self._parse = parse
        self._plain = parse if parse in (str, UUID) else None
        self.key_type = "int" if parse is int else "uuid" if parse is UUID else None

    def text(self, given: object) -> str | None:
        """Return the canonical text of an ID, or None if no record can have it."""
        if type(given) is self._plain and (text := str(given)).isascii():
            return text or None
        if type(given) is int and self._parse is int and abs(given) < _INT_END:
            return str(given)
        if not isinstance(given, _SCALARS):
            return None
        try:
            text = text_of(self._parse(given if type(given) is str else text_of(given)))
            text.encode()
        except ValueError, KeyError, ArithmeticError:
            return None
        return text or None

    def form(self, text: str) -> object:
        """Return the JSON form of the ID in a key, or the text itself if the key does not fit the type."""
        return dump(self._parse(text)) if self.text(text) else text


def _parser_of(kind: object) -> Callable[[str], object] | None:
    if typing.get_origin(kind) is Literal or isinstance(kind, enum.EnumType):
        choices = {text_of(value): value for value in typing.get_args(kind) or list[object](kind)}  # type: ignore[call-overload]  # an enum class is iterable
        return choices.__getitem__
    if not isinstance(kind, type):
        return None
    base = _PYDANTIC_TYPES.get(kind.__name__, kind)
    return next((parse for known, parse in _PARSERS.items() if issubclass(base, known)), None)
