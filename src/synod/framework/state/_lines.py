"""The format of `synod state --export` and `--import`: JSON Lines, with one key in each line.

    {"key":"/items/5","state":{"stock":3},"expires_at":"2027-01-31T12:00:00.000Z"}

`expires_at` is optional. The reader accepts what editors and shells do to such a file: a byte order mark, UTF-16,
Windows line endings and blank lines.
"""

from __future__ import annotations

import json
import re
import time
from datetime import UTC, datetime
from typing import Any, Final

from synod._compression import packing_of
from synod.base import UserError, counted

from ._encoding import encode, to_text
from ._options import TTL_S_MAX
from ._rows import Row
from ._store import EMPTY

_KEY_BYTES_MAX: Final = 65_536
"""Far above the keys of a service; a longer key might not fit into a transaction."""

_LINE_CHARACTERS_MAX: Final = 2 << 20
"""Parsing takes up to 30 times a line's size. The largest key and state take 768 KiB if every character is escaped."""

_LINE: Final = re.compile(r"([^\r\n]*)(?:\r{0,3}\n|\r|\Z)")
"""Not `splitlines`, which also splits at characters that a JSON string may contain."""
_PROBLEMS_MAX: Final = 1_000
"""A file with this many invalid lines is the wrong file, and the rest is not checked."""
_PROBLEMS_SHOWN: Final = 10
_SHAPE: Final = 'expected one object such as {"key": "/items/5", "state": {"stock": 3}} in each line'
_PATH: Final = re.compile("(?:/[^/]+)+")
_FIELDS: Final = ("key", "state", "expires_at")


def line_of(row: Row) -> bytes:
    """Return the line for a key."""
    expiry = b""
    if row.expires_at is not None:
        moment = datetime.fromtimestamp(row.expires_at, UTC).isoformat(timespec="milliseconds")
        expiry = b',"expires_at":"%sZ"' % moment.removesuffix("+00:00").encode()
    return b'{"key":%s,"state":%s%s}\n' % (to_text(row.key).encode("utf-8", "backslashreplace"), row.value, expiry)


def parse_lines(data: bytes, source: str, ttl_s: float | None = None, *, has_paths: bool = False) -> list[Row]:
    """Return the keys of a whole file.

    Args:
        data: its content.
        source: its name, for messages.
        ttl_s: after how long a key without `expires_at` expires; None keeps it.
        has_paths: whether the keys must be paths, as those of a service are.

    Raises:
        UserError: a line is invalid, or a key occurs twice. The message lists the first such lines.
    """
    rows: list[Row] = []
    problems: list[str] = []
    numbers: dict[str, int] = {}
    expiry = None if ttl_s is None else time.time() + ttl_s
    for number, found in enumerate(_LINE.finditer(_decoded(data, source)), start=1):
        if len(problems) == _PROBLEMS_MAX:
            break
        if not (line := found[1].strip().lstrip("\ufeff")):  # files that were concatenated have several marks
            continue
        if not rows and not problems and _opens_indented_json(line):
            raise UserError(
                f"{source} has a value that continues after line {number}; {_SHAPE}. Nothing was imported. Convert "
                f"indented JSON with: jq -c '{'.' if line == '{' else '.[]'}'"
            )
        try:
            row = _row_of(line, expiry)
        except (ValueError, RecursionError, UserError) as error:
            problems.append(f"line {number}: {str(error).partition(' Nothing was saved.')[0].rstrip('.')}")
            continue
        if has_paths and not _PATH.fullmatch(row.key):
            problems.append(
                f"line {number}: no request can have the key {row.key!r:.100}; write it like /items/5, with a leading "
                "slash, and without a trailing or double slash"
            )
        elif (first := numbers.setdefault(row.key, number)) != number:
            problems.append(f"line {number}: the key {row.key!r:.100} is also in line {first}")
        rows.append(row)
    if problems:
        listed = "".join(f"\n  {problem}" for problem in problems[:_PROBLEMS_SHOWN])
        more = "\n  ..." if len(problems) > _PROBLEMS_SHOWN else ""
        count = ("at least " if len(problems) == _PROBLEMS_MAX else "") + counted(len(problems), "invalid line")
        raise UserError(f"{source} has {count}. Nothing was imported.{listed}{more}")
    return rows


def _opens_indented_json(line: str) -> bool:
    return line == "{" or (line.startswith("[") and not line.endswith("]") and len(line) <= _LINE_CHARACTERS_MAX)


def _decoded(data: bytes, source: str) -> str:
    encoding = json.detect_encoding(data)
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        number = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        packing = packing_of(data)
        problem = f"is {packing.description}" if packing else f"is not valid {error.encoding} in line {number}"
        raise UserError(f"{source} {problem}. Nothing was imported. Save it as UTF-8 text.") from None


def _row_of(line: str, default_expiry: float | None) -> Row:
    if len(line) > _LINE_CHARACTERS_MAX:
        cure = "convert an array with: jq -c '.[]'" if line.startswith("[") else _SHAPE
        raise ValueError(f"it has {len(line):,} characters, and the limit is {_LINE_CHARACTERS_MAX:,}; {cure}")
    try:
        fields = json.loads(line, object_pairs_hook=_without_duplicates)
    except json.JSONDecodeError as error:
        raise ValueError(f"not JSON at column {error.colno} ({error.msg}); {_SHAPE}") from None
    if isinstance(fields, list):
        raise UserError(f"{_SHAPE}. Convert an array with: jq -c '.[]'")
    if not isinstance(fields, dict) or not {"key", "state"} <= fields.keys():
        raise ValueError(_SHAPE)
    if unknown := [name for name in fields if name not in _FIELDS]:
        raise ValueError(f"unknown field {unknown[0]!r:.60}; the fields are {', '.join(_FIELDS)}")
    key, state = fields["key"], fields["state"]
    if not isinstance(key, str) or len(key.encode("utf-8", "surrogatepass")) > _KEY_BYTES_MAX:
        raise ValueError(f"the key must be a string of at most {_KEY_BYTES_MAX:,} bytes, got {key!r:.60}")
    if not isinstance(state, dict):
        raise UserError(f"the state must be an object, got {json.dumps(state):.60}")
    if (value := encode(f"{key!r:.100}", state)) == EMPTY:
        raise ValueError("the state is empty, which means that the key does not exist; remove the line")
    moment = fields.get("expires_at")
    return Row(key, value, default_expiry if moment is None else _seconds_of(moment))


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"the field {name!r:.60} occurs twice")
        fields[name] = value
    return fields


def _seconds_of(text: Any) -> float:  # noqa: ANN401 -- from JSON
    try:
        moment = datetime.fromisoformat(text)
    except (TypeError, ValueError):
        moment = None
    if moment is None or moment.tzinfo is None:
        raise ValueError(f"expires_at must be a time with a zone, such as 2027-01-31T12:00:00Z, got {text!r:.60}")
    if moment.timestamp() > time.time() + TTL_S_MAX:
        raise ValueError("expires_at is more than 10 years from now; omit it to keep the key forever")
    return moment.timestamp()
