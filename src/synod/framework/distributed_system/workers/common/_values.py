"""Encodes the value of a request, and the result of a handler: JSON data with bytes anywhere inside. Nothing is pickled.

Bytes and long strings travel as *attachments* behind the JSON, where they need neither Base64 nor escaping:

    4 bytes         the length of the JSON
    4 bytes         the number of attachments
    4 bytes each    their lengths
    the JSON        in UTF-8. `NaN` stands for the next attachment as bytes, and `Infinity` for the next one as UTF-8 text
    the attachments

A value cannot contain those two constants itself, because they are not JSON. So no user's data can be mistaken for a placeholder.
"""

from __future__ import annotations

import json
import math
import struct
from typing import Any, Final

from synod.base import UserError

VALUE_BYTES_MAX: Final = 32 << 20

_UNCOUNTED_BYTES: Final = 64 << 10
"""So much of the JSON does not count, so that a picture of the maximum size still fits beside its options."""

ENCODED_BYTES_MAX: Final = VALUE_BYTES_MAX + _UNCOUNTED_BYTES

_DEPTH_MAX: Final = 200
"""Leaves room below Python's recursion limit at both ends. It also ends the walk through a value that contains itself."""

_LONG_TEXT_CHARS: Final = 1024

_COUNTS: Final = struct.Struct(">II")
_BYTES_PLACEHOLDER: Final = math.nan
_TEXT_PLACEHOLDER: Final = math.inf
_PLAIN_TYPES: Final = frozenset({int, bool, type(None)})

_ADVICE: Final = "Use only bytes, strings, finite numbers, booleans, None, lists, and dicts with string keys."

_to_json: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


class _Invalid(Exception):
    """A part of a value cannot be sent. `place` grows while the walk unwinds, as in `["tiles"][3]`."""

    def __init__(self, fault: str) -> None:
        super().__init__()
        self.fault, self.place = fault, ""


def encode_value(value: object, called: str) -> list[bytes]:
    """Return the parts of a payload. `called` names the value in an error.

    Raises:
        UserError: the value is too large, or is not JSON data with bytes.
    """
    attachments: list[bytes] = []
    try:
        text = _to_json(_detach(value, attachments, 0)).encode()
    except _Invalid as invalid:
        place = f"{invalid.place[:200]} " if invalid.place else "it "
        raise UserError(f"{called} is not JSON data or bytes: {place}{invalid.fault}. {_ADVICE}") from None
    except (ValueError, RecursionError) as error:  # a lone surrogate, or an integer with thousands of digits
        raise UserError(f"{called} is not JSON data or bytes: {error}. {_ADVICE}") from None
    lengths = [len(attachment) for attachment in attachments]
    json_bytes = _COUNTS.size + 4 * len(lengths) + len(text)
    size = sum(lengths) + max(0, json_bytes - _UNCOUNTED_BYTES)
    if size > VALUE_BYTES_MAX:
        raise UserError(
            f"{called} has {size:,} bytes, and the limit is {VALUE_BYTES_MAX:,}. Put larger data into a file store, "
            "and send its name."
        )
    return [struct.pack(f">II{len(lengths)}I", len(text), len(lengths), *lengths), text, *attachments]


def _detach(value: object, attachments: list[bytes], depth: int) -> object:
    """Check a value, and return a copy that has placeholders. What they stand for is appended to `attachments`."""
    if isinstance(value, str):
        if len(value) < _LONG_TEXT_CHARS:
            return value
        attachments.append(str.encode(value))
        return _TEXT_PLACEHOLDER
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise _Invalid(f"is {value}")
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        attachments.append(bytes(value))
        return _BYTES_PLACEHOLDER
    if depth >= _DEPTH_MAX:
        raise _Invalid(f"contains itself, or is nested more than {_DEPTH_MAX} levels deep")
    if isinstance(value, dict):
        return _detach_from_dict(value, attachments, depth)
    if isinstance(value, list | tuple):
        return _detach_from_list(value, attachments, depth)
    raise _Invalid(f"is of type {type(value).__name__}")


def _detach_from_dict(value: dict[Any, Any], attachments: list[bytes], depth: int) -> dict[str, object]:
    copy = {}
    for name, item in value.items():
        if not isinstance(name, str):  # JSON would silently turn the key 1 into "1"
            raise _Invalid(f"has the key {name!r:.60}, which is not a string")
        try:
            copy[name] = _detach(item, attachments, depth + 1)
        except _Invalid as invalid:
            invalid.place = f"[{json.dumps(name[:60])}]{invalid.place}"
            raise
    return copy


def _detach_from_list(value: list[Any] | tuple[Any, ...], attachments: list[bytes], depth: int) -> list[object]:
    if _PLAIN_TYPES.issuperset(map(type, value)):  # five times as fast as the loop
        return list(value)
    copy: list[object] = []
    try:
        for item in value:
            copy.append(_detach(item, attachments, depth + 1))  # noqa: PERF401 -- an error needs the position
    except _Invalid as invalid:
        invalid.place = f"[{len(copy)}]{invalid.place}"
        raise
    return copy


def decode_value(payload: memoryview) -> Any:  # noqa: ANN401 - JSON data with bytes
    """Return the value of a payload."""
    json_bytes, count = _COUNTS.unpack_from(payload)
    json_start = _COUNTS.size + 4 * count
    text = str(payload[json_start : json_start + json_bytes], "utf-8")
    if not count:
        return json.loads(text)
    lengths = iter(struct.unpack_from(f">{count}I", payload, _COUNTS.size))
    position = json_start + json_bytes

    def next_attachment(placeholder: str) -> bytes | str:
        nonlocal position
        start, position = position, position + next(lengths)
        return bytes(payload[start:position]) if placeholder == "NaN" else str(payload[start:position], "utf-8")

    return json.loads(text, parse_constant=next_attachment)
