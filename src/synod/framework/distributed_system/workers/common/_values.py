"""Encodes the value of a request, and the result of a handler: JSON data with bytes anywhere inside. Nothing is pickled.

Bytes and long strings travel as *attachments* behind the JSON, where they need neither Base64 nor escaping:

    4 bytes         the length of the JSON
    4 bytes         the number of attachments
    4 bytes each    their lengths
    the JSON        in UTF-8. `NaN` stands for the next attachment as bytes, and `Infinity` for the next one as UTF-8 text
    the attachments
    the notes       what the parts were, where JSON does not show it. See `_types`. A reader of plain data ignores them

A value cannot contain those two constants itself, because they are not JSON. So no user's data can be mistaken for a placeholder.
"""

import contextlib
import enum
import json
import math
import struct
from collections.abc import Mapping, Sequence
from typing import Any, Final

from synod.base import UserError
from synod.framework.conversion import JSON_OBJECTS, MESSAGE_DEPTH_MAX, OMITTED_NOTES, exceeding_size, notes_of_plain

VALUE_BYTES_MAX: Final = 32 << 20

_UNCOUNTED_BYTES: Final = 64 << 10
"""So much of the JSON does not count, so that a picture of the maximum size still fits beside its options."""

ENCODED_BYTES_MAX: Final = VALUE_BYTES_MAX + _UNCOUNTED_BYTES

_LONG_TEXT_CHARS: Final = 1024

_COUNTS: Final = struct.Struct(">II")
_BYTES_PLACEHOLDER: Final = math.nan
_TEXT_PLACEHOLDER: Final = math.inf
_PLAIN_TYPES: Final = frozenset({int, bool, type(None)})
_NAMELESS_TYPES: Final = _PLAIN_TYPES | {str, float, bytes, list, tuple, dict}

_ADVICE: Final = "Use only bytes, strings, finite numbers, booleans, None, lists, and dicts with string keys."

_from_json: Final = json.JSONDecoder().raw_decode
_to_json: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


class NotPlain(UserError):
    """A value has a part or a key of another type, so it needs a conversion. The message says which part."""


class _Invalid(Exception):
    """A part of a value cannot be sent as it is. `place` grows while the walk unwinds, as in `["tiles"][3]`."""

    def __init__(self, fault: str, *, is_convertible: bool) -> None:
        super().__init__()
        self.fault, self.is_convertible, self.place = fault, is_convertible, ""


class _Attachments(list[bytes]):
    """The attachments of a value."""

    has_names = False  # whether the walk has met an enum or a named tuple


def encode_value(value: object, called: str, notes: bytes = b"") -> list[bytes]:
    """Return the parts of a payload. `called` names the value in an error.

    Raises:
        NotPlain: the value has other types than JSON data and bytes.
        UserError: the value is too large, or no conversion can help.
    """
    attachments = _Attachments()
    try:
        if size := exceeding_size(value, ENCODED_BYTES_MAX):
            raise _too_large(called, f"at least {size:,}")
        text = _to_json(_detach(value, attachments, ())).encode()
    except _Invalid as invalid:
        place = f"{invalid.place[:200]} " if invalid.place else "it "
        fault = f"{called} is not JSON data or bytes: {place}{invalid.fault}."
        raise NotPlain(fault) if invalid.is_convertible else UserError(f"{fault} {_ADVICE}") from None
    except (ValueError, RecursionError) as error:  # a lone surrogate, or an integer with thousands of digits
        raise UserError(f"{called} is not JSON data or bytes: {error}. {_ADVICE}") from None
    if attachments.has_names and not notes:
        with contextlib.suppress(UserError):  # the value may fit only without them
            return encode_json(text, called, notes_of_plain(value), attachments)
        notes = OMITTED_NOTES
    return encode_json(text, called, notes, attachments)


def encode_json(text: bytes, called: str, notes: bytes, attachments: Sequence[bytes] = ()) -> list[bytes]:
    """Return the parts of a payload for finished JSON, or raise `UserError` if it is too large."""
    lengths = [len(attachment) for attachment in attachments]
    json_bytes = _COUNTS.size + 4 * len(lengths) + len(text) + len(notes)
    size = sum(lengths) + max(0, json_bytes - _UNCOUNTED_BYTES)
    if size > VALUE_BYTES_MAX:
        raise _too_large(called, f"{size:,}")
    return [struct.pack(f">II{len(lengths)}I", len(text), len(lengths), *lengths), text, *attachments, notes]


def _too_large(called: str, size: str) -> UserError:
    return UserError(
        f"{called} has {size} bytes, and the limit is {VALUE_BYTES_MAX:,}. Put larger data into a file store, and send "
        "its name."
    )


def _detach(value: object, attachments: _Attachments, outer_ids: tuple[int, ...]) -> object:
    """Check a value, and return a copy that has placeholders. What they stand for is appended to `attachments`."""
    if type(value) not in _NAMELESS_TYPES and not attachments.has_names:
        attachments.has_names = isinstance(value, enum.Enum) or (isinstance(value, tuple) and hasattr(value, "_fields"))
    if isinstance(value, str):
        if len(value) < _LONG_TEXT_CHARS:
            return value
        attachments.append(str.encode(value))
        return _TEXT_PLACEHOLDER
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise _Invalid(f"is {value}", is_convertible=False)
        return value
    if isinstance(value, (bytes, bytearray, memoryview)):
        attachments.append(bytes(value))
        return _BYTES_PLACEHOLDER
    if id(value) in outer_ids:
        raise _Invalid("contains itself", is_convertible=False)
    if len(outer_ids) >= MESSAGE_DEPTH_MAX:
        raise _Invalid(f"is nested more than {MESSAGE_DEPTH_MAX} levels deep", is_convertible=False)
    if isinstance(value, JSON_OBJECTS):
        return _detach_from_dict(value, attachments, (*outer_ids, id(value)))
    if isinstance(value, (list, tuple)):
        return _detach_from_list(value, attachments, (*outer_ids, id(value)))
    raise _Invalid(f"is of type {type(value).__name__}", is_convertible=True)


def _detach_from_dict(
    value: Mapping[Any, Any], attachments: _Attachments, outer_ids: tuple[int, ...]
) -> dict[str, object]:
    copy = {}
    for name, item in value.items():
        if not isinstance(name, str):  # JSON would silently turn the key 1 into "1"
            raise _Invalid(f"has the key {name!r:.60}, which is not a string", is_convertible=True)
        try:
            copy[name] = _detach(item, attachments, outer_ids)
        except _Invalid as invalid:
            invalid.place = f"[{json.dumps(name[:60])}]{invalid.place}"
            raise
    return copy


def _detach_from_list(
    value: list[Any] | tuple[Any, ...], attachments: _Attachments, outer_ids: tuple[int, ...]
) -> list[object]:
    if _PLAIN_TYPES.issuperset(map(type, value)):  # five times as fast as the loop
        return list(value)
    copy: list[object] = []
    try:
        for item in value:
            copy.append(_detach(item, attachments, outer_ids))  # noqa: PERF401 -- an error needs the position
    except _Invalid as invalid:
        invalid.place = f"[{len(copy)}]{invalid.place}"
        raise
    return copy


def json_and_notes(payload: memoryview) -> tuple[bytes | None, bytes]:
    """Return the JSON of a payload, or None if it has placeholders, and the notes."""
    json_bytes, count = _COUNTS.unpack_from(payload)
    json_end = _COUNTS.size + 4 * count + json_bytes
    notes = bytes(payload[json_end + sum(struct.unpack_from(f">{count}I", payload, _COUNTS.size)) :])
    return None if count else bytes(payload[_COUNTS.size : json_end]), notes


def decode_value(payload: memoryview) -> Any:  # noqa: ANN401 - JSON data with bytes
    """Return the value of a payload."""
    json_bytes, count = _COUNTS.unpack_from(payload)
    json_start = _COUNTS.size + 4 * count
    text = str(payload[json_start : json_start + json_bytes], "utf-8")
    if not count:
        return _from_json(text)[0]
    lengths = iter(struct.unpack_from(f">{count}I", payload, _COUNTS.size))
    position = json_start + json_bytes

    def next_attachment(placeholder: str) -> bytes | str:
        nonlocal position
        start, position = position, position + next(lengths)
        return bytes(payload[start:position]) if placeholder == "NaN" else str(payload[start:position], "utf-8")

    return json.loads(text, parse_constant=next_attachment)
