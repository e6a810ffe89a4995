"""Reads the fields of JSON objects that clients have written, which may hold anything."""

import json
from collections.abc import Mapping
from typing import Any, Final

from synod.base import read_json

TEXT_CHARS_MAX: Final = 500
"""Maximum length of a text that is shown to operators."""

NUMBER_MAX: Final = 1 << 53
"""Maximum number that is shown to operators: a browser cannot hold larger ones exactly."""


def compact_json(value: object) -> bytes:
    """Return JSON in ASCII, without blanks."""
    return json.dumps(value, separators=(",", ":")).encode()


def read_object(data: bytes, *, allow_nan: bool = False) -> dict[str, Any]:
    """Return the JSON object in a znode. Raise `ValueError` if the znode holds something else."""
    try:
        found = json.loads(data) if allow_nan else read_json(data)
    except RecursionError:
        found = None
    if type(found) is not dict:
        raise ValueError("expected a JSON object")
    return found


def text_of(fields: Mapping[str, Any], key: str) -> str:
    """Return a field as a short text."""
    return str(fields.get(key, ""))[:TEXT_CHARS_MAX]


def number_of(value: Any, default: float) -> float:  # noqa: ANN401 -- others have written it
    """Return the value if it is a number within `NUMBER_MAX`."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < NUMBER_MAX
    return value if is_number else default


def list_of(fields: Mapping[str, Any], key: str) -> list[Any]:
    """Return a field if it is a list, and otherwise an empty list."""
    items = fields.get(key)
    return items if isinstance(items, list) else []


def objects_of(fields: Mapping[str, Any], key: str) -> list[dict[str, Any]]:
    """Return the objects in a field that is a list."""
    return [item for item in list_of(fields, key) if isinstance(item, dict)]
