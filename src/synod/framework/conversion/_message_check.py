"""Compares a received value with the form and the shape that it was built from.

    what was sent                        may arrive as
    -----------------------------------  ------------------------------------------------------------------------
    plain data                           any type that accepts it. Text and bytes stay apart, and no integer is rounded
    a date, a set, an enum and the like  the same kind, and a time in the same zone
    a number of an enum, a named tuple   without its names, or with the same names in the same places
    a model                              any class with those fields, unless that is its base, or the type names its own
    an item, or a key                    itself: a set or a dict must not merge two of them

The receiver's validators may change a value within these rules, because the receiver has declared them.

While a deploy adds a field, one side's class lacks it. Such a field is dropped only if:

- it has its sender's default, so the sender has not begun to use it, and the receiver gets all fields of its own class. If the
  receiver has to use a default instead, the field may have been renamed, and that default would be a wrong value; or
- the receiver's class says `extra="ignore"`.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import enum
import json
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, Final

from ._bytes import BYTES_TYPES
from ._dump import PLAIN, Mismatch, Place, are_plain, dump, form_text, key_text, spellings
from ._message_shape import PLAIN_KINDS, Shape, entry_shapes, item_shapes, kind_of, without_root

_EXACT_INTEGER_MAX: Final = 2**53


class ArrivalCheck:
    """The check for one receiver's type.

    Args:
        class_names: of the models and enums that the type names anywhere.
        is_complete: whether the values have their time zones. They lack them while the member of a union is chosen.
        verdicts: by the IDs of a form and a value, whether an earlier check has accepted that part.
    """

    def __init__(
        self, class_names: set[str], *, is_complete: bool, verdicts: Mapping[tuple[int, int], bool] = frozendict()
    ) -> None:
        self._class_names, self._is_complete, self._verdicts = class_names, is_complete, verdicts

    def check(self, form: Any, shape: Shape, value: Any, place: Place) -> None:
        """Raise `Mismatch` if a value is not what was sent."""
        if form is None or (type(value) in PLAIN and value == form and (shape is None or shape["is"] in PLAIN_KINDS)):
            return
        if self._verdicts and (id(form), id(value)) in self._verdicts:
            if self._verdicts[id(form), id(value)]:
                return
            raise Mismatch(place, "this part would change")
        value = without_root(value)
        self._check_kind(shape, value, place)
        if shape is not None:
            _check_names(shape, value, place)
        kind = kind_of(value.__class__)
        if kind == "secret":
            content = shape["content"] if shape is not None and shape["is"] == "secret" else shape
            self.check(form, content, value.get_secret_value(), place)
        elif kind == "model" and isinstance(form, dict):
            self._check_fields(form, shape, value, place)
        elif kind == "dict" and isinstance(form, dict):
            self._check_entries(form, shape, value, place)
        elif isinstance(value, list | tuple | deque | set | frozenset) and isinstance(form, list):
            self._check_items(form, shape, value, place)
        else:
            _check_scalar(form, value, place)
            if self._is_complete and shape is not None and "zone" in shape:
                _check_zone(form, shape["zone"], value, place)

    def _check_kind(self, shape: Shape, value: object, place: Place) -> None:
        if shape is None or shape["is"] in PLAIN_KINDS:
            return
        cls: Any = type(value)
        sent, *bases = shape.get("classes") or [shape["is"]]
        if shape["is"] != ("enum" if isinstance(value, enum.Enum) else kind_of(cls)):
            is_same = False
        elif isinstance(value, enum.Enum) and not isinstance(
            value.value, str
        ):  # a number means nothing without its class
            is_same = cls.__name__ == sent
        else:
            is_same = "classes" not in shape or self._is_same_class(sent, bases, cls)
        if not is_same:
            raise Mismatch(
                place,
                f"this {sent} would arrive as {cls.__name__}. Annotate its exact type, or convert it before you send it",
            )

    def _is_same_class(self, sent: str, bases: list[str], cls: type) -> bool:
        """A caller may have a class of its own for the same fields."""
        return cls.__name__ == sent or (cls.__name__ not in bases and sent not in self._class_names)

    def _check_fields(self, form: dict[str, Any], shape: Shape, value: Any, place: Place) -> None:
        cls, shapes = value.__class__, entry_shapes(form, shape)
        fields = spellings(cls).values()
        attributes = {name: name for *_, name in fields} | {key: name for *keys, name in fields for key in keys}
        unsent = _unsent_fields(form, shape, attributes, place)
        extras = getattr(value, "__pydantic_extra__", None) or {}
        for key, item in form.items():
            if key in attributes:
                self.check(item, shapes.get(key), getattr(value, attributes[key], None), (*place, key))
            elif key in extras:
                self.check(item, shapes.get(key), extras[key], (*place, key))
            elif not _may_ignore(cls, key, item, None if unsent else shape):
                raise Mismatch(
                    (*place, key[:100]),
                    f"{cls.__name__} has no such field, so its value would be lost. Correct the name. If the field is "
                    "new, give it a default, and deploy it everywhere before you set it or remove another field",
                )

    def _check_entries(self, form: dict[str, Any], shape: Shape, value: Mapping[Any, Any], place: Place) -> None:
        if shape is None and are_plain(form.values()) and form == value:
            return
        if len(value) < len(form):
            lost = ", ".join([repr(key)[:60] for key in form if key not in value][:3])
            raise Mismatch(place, f"some keys would be lost or merged: {lost}")
        shapes, key_shapes = entry_shapes(form, shape), item_shapes(shape and shape.get("keys"))
        keys = {_text_of_key(key): key for key in value}
        for (text, item), neighbor, key_shape in zip(form.items(), value, key_shapes, strict=False):
            key = keys.get(text, neighbor)  # a type may respell a key
            self._check_key(text, key_shape, key, (*place, text))
            self.check(item, shapes.get(text), value[key], (*place, text))

    def _check_key(self, text: str, shape: Shape, key: object, place: Place) -> None:
        if shape is None or shape["is"] not in ("json", "bytes"):
            self.check(text, shape, key, place)
        elif type(key) is str:
            raise Mismatch(place, "this key would arrive as text. Annotate its type, as in dict[int, str]")
        elif shape["is"] == "json":
            self.check(json.loads(text), shape["content"], key, place)

    def _check_items(self, form: list[Any], shape: Shape, value: Any, place: Place) -> None:
        is_set = isinstance(value, set | frozenset)
        if len(value) < len(form) and (is_set or isinstance(value, deque)):
            raise Mismatch(place, f"some items would be lost in a {type(value).__name__}. Annotate it as a list")
        if shape is None and are_plain(form) and form == value:
            return
        items = _partners(form, value) if is_set else value
        for index, (item, item_shape, received) in enumerate(zip(form, item_shapes(shape), items, strict=False)):
            self.check(item, item_shape, received, (*place, index))


def _unsent_fields(form: dict[str, Any], shape: Shape, attributes: dict[str, str], place: Place) -> set[str]:
    """Return the receiver's fields that get their default. Raise `Mismatch` if one misses a value that the sender has."""
    keys: dict[str, str] = {}
    for key, item in form.items():
        if key in attributes and form[first := keys.setdefault(attributes[key], key)] != item:
            raise Mismatch(place, f"{first} and {key} name the same field, so one value would be lost. Send only one")
    unsent = set(attributes.values()) - keys.keys()
    for key in () if shape is None else shape.get("computed", ()):
        if attributes.get(key) in unsent:
            raise Mismatch(
                (*place, key),
                "this computed field is not sent, so it would get a default. Compute it on both sides, or on neither",
            )
    return unsent


def _may_ignore(cls: type, key: str, item: object, shape: Shape) -> bool:
    defaults = {} if shape is None else shape.get("defaults", {})
    config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
    return (
        (key in defaults and defaults[key] == item)
        or config.get("extra") == "ignore"
        or key in getattr(cls, "model_computed_fields", ())  # `model_dump` includes these
    )


def _check_names(shape: dict[str, Any], value: Any, place: Place) -> None:
    """A number or a position may mean something else in the receiver's class."""
    if isinstance(value, enum.Enum) and type(value.value) is int:
        cls = type(value)
        received = {member.value for member in (value if isinstance(value, enum.Flag) else [value])}
        for name, number in shape.get("numbers", {}).items():
            if number in received and cls.__members__.get(name) is not cls(number):
                raise Mismatch(
                    place,
                    f"this {name} would arrive as {cls.__name__}.{cls(number).name}. Give each member the same number "
                    "on both sides, and keep an old name as an alias",
                )
    elif isinstance(value, tuple):
        for sent, field in zip(shape.get("names", ()), getattr(value, "_fields", ()), strict=False):
            if sent != field:
                raise Mismatch(
                    (*place, sent),
                    f"this field would arrive as {type(value).__name__}.{field}. Give the named tuple the same fields "
                    "on both sides, or use a dataclass",
                )


def _check_scalar(form: object, value: Any, place: Place) -> None:
    if isinstance(form, bytes) and isinstance(value, str) and value.encode(errors="replace") == form:
        raise Mismatch(place, "these bytes would arrive as text. Annotate them as bytes, or decode them")
    if isinstance(form, str) and isinstance(value, BYTES_TYPES) and value == form.encode(errors="replace"):
        raise Mismatch(place, "this text would arrive as bytes. Annotate it as str, or encode it")
    if isinstance(form, int) and isinstance(value, float) and abs(form) > _EXACT_INTEGER_MAX and value != form:
        raise Mismatch(place, "this integer would be rounded to a float. Annotate it as int or Decimal")


def _check_zone(form: object, zone: str, value: Any, place: Place) -> None:
    """A validator may have moved the time to another zone, which changes its text."""
    if value.isoformat() == form and getattr(value.tzinfo, "key", None) != zone:
        raise Mismatch(place, f"this time would lose its zone {zone}. Update tzdata on both sides, or send UTC")


def _text_of_key(key: object) -> str | None:
    with contextlib.suppress(Mismatch):
        return key_text(key, ())
    return None


def _partners(form: list[Any], members: set[Any] | frozenset[Any]) -> Iterator[object]:
    """Yield the member of a set for each item of its form. An item that its type has respelled gets one of the rest."""
    by_text = {}
    for member in members:
        with contextlib.suppress(Mismatch):
            by_text[form_text(dump(member, keeps_bytes=True))] = member
    texts = [form_text(item) for item in form]
    rest = [by_text[text] for text in sorted(by_text.keys() - texts, reverse=True)]
    for text in texts:
        if text in by_text:
            yield by_text[text]
        elif rest:
            yield rest.pop()
        else:
            return
