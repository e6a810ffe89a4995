"""The format of `synod state --export` and `--import`: JSON Lines, with one key or stored call in each line.

    {"key":"/items/5","state":{"stock":3},"expires_at":"2027-01-31T12:00:00.000Z"}
    {"call":"ID","due_at":"2027-01-31T12:00:00.000Z","to":"expire/5","arguments":{"sku":"5"},"failures":2,"error":"..."}

`expires_at`, `failures` and `error` are optional. The reader accepts what editors and shells do to such a file: a byte
order mark, UTF-16, Windows line endings and blank lines.
"""

import contextlib
import json
import math
import re
from decimal import Decimal
from typing import Any, Final

from synod.base import UserError, counted
from synod.client._internal import agreed_time
from synod.formats import UnclearTime, parse_time
from synod.formats.state import StoredCall
from synod.framework.state import cause_of
from synod.framework.state.bulk import Progress, Row
from synod.framework.state.commit import CALL_BYTES_MAX, NEVER_MS
from synod.framework.state.location import TTL_S_MAX
from synod.framework.state.models import EMPTY, encode, encode_and_copy, to_text
from synod.runtime.compression import is_compressed
from synod.runtime.dates import utc_time

_KEY_BYTES_MAX: Final = 65_536
"""Far above the keys of a service; a longer key might not fit into a transaction."""

_LINE_CHARACTERS_MAX: Final = 2 << 20
"""Parsing takes up to 30 times a line's size. The largest key and state take 1,920 KiB if every character is escaped."""

_LINE: Final = re.compile(r"([^\r\n]*)(?:\r{0,3}\n|\r|\Z)")
"""Not `splitlines`, which also splits at characters that a JSON string may contain."""
_PROBLEMS_MAX: Final = 1_000
"""A file with this many invalid lines is the wrong file, and the rest is not checked."""
_PROBLEMS_SHOWN: Final = 10
_SHAPE: Final = 'expected one object such as {"key": "/items/5", "state": {"stock": 3}} in each line'
_PATH: Final = re.compile("(?:/[^/]+)+")
_FIELDS: Final = ("key", "state", "expires_at")
_CALL_FIELDS: Final = ("call", "due_at", "to", "arguments", "failures", "error")
_FAILED_CALL_BYTES_MAX: Final = CALL_BYTES_MAX + 4096
"""The largest call, with its error."""


def line_of(row: Row) -> bytes:
    """Return the line for a key."""
    expiry = b"" if row.expires_at is None else b',"expires_at":"%s"' % _moment(row.expires_at)
    return b'{"key":%s,"state":%s%s}\n' % (to_text(row.key).encode("utf-8", "backslashreplace"), row.value, expiry)


def line_of_call(call: StoredCall) -> bytes:
    """Return the line for a call, or raise `UserError` if something else has written the call."""
    if (fields := call.fields()) is None:
        raise UserError(
            f"a task was not written by synod, so the export is incomplete. Remove it with --drop {call.id}."
        )
    return b'{"call":"%s","due_at":"%s",%s\n' % (call.id.encode(), _moment(call.due_ms / 1000), fields.encoded()[1:])


def _moment(seconds: float) -> bytes:
    return utc_time(seconds).isoformat(timespec="milliseconds").replace("+00:00", "Z").encode()


def parse_lines(
    data: bytes,
    source: str,
    ttl_s: float | None = None,
    *,
    has_paths: bool = False,
    progress: Progress | None = None,
) -> list[Row | StoredCall]:
    """Return the keys and calls of a whole file.

    Args:
        data: its content.
        source: its name, for messages.
        ttl_s: after how long a key without `expires_at` expires; None keeps it.
        has_paths: whether the keys must be paths, as those of a service are. Only a service has calls.
        progress: counts the lines.

    Raises:
        UserError: a line is invalid, or a key or call occurs twice. The message lists the first such lines.
    """
    rows: list[Row | StoredCall] = []
    problems: list[str] = []
    numbers: dict[str, int] = {}
    expiry = None if ttl_s is None else agreed_time.time() + ttl_s
    advance = (progress or Progress()).step("reading lines")
    for number, found in enumerate(_LINE.finditer(_decoded(data, source)), start=1):
        advance(1)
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
            problems.append(f"line {number}: {cause_of(error, with_advice=False).rstrip('.')}")
            continue
        if isinstance(row, StoredCall):
            if not has_paths:
                problems.append(f"line {number}: only a service has tasks")
            elif (first := numbers.setdefault(row.id, number)) != number:
                problems.append(f"line {number}: the task {row.id} is also in line {first}")
        elif has_paths and not _PATH.fullmatch(row.key):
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


def parse_state(text: str | bytes, called: str, *, may_be_empty: bool = False, example: str | None = None) -> bytes:
    """Return the state that an operator has typed, as it is stored. Raise `UserError`, whose text states no outcome."""
    try:
        state = json.loads(text, object_pairs_hook=_without_duplicates, parse_float=_exact_float)
    except _Rounded as error:
        raise UserError(f"in {called}, {error}.") from None
    except (ValueError, RecursionError) as error:
        raise UserError(f"{called} is not valid JSON: {error}.") from None
    if not isinstance(state, dict):
        example = example or '{"stock": 3}'
        raise UserError(f"{called} must be a JSON object such as {example}, got {json.dumps(state):.60}.")
    if not state and not may_be_empty:
        raise UserError(f"{called} is empty, which means that the record does not exist. Delete the record instead.")
    try:
        return encode_and_copy("", state, called=called)[0]
    except UserError as error:
        raise UserError(cause_of(error, with_advice=False)) from None


class _Rounded(ValueError):
    """A number has more digits than a float."""


def _exact_float(text: str) -> float:
    number = float(text)
    if text == repr(number) or not math.isfinite(number):  # an infinity is refused with its place
        return number
    with contextlib.suppress(ArithmeticError):  # an absurd exponent
        if Decimal(text) == Decimal(repr(number)):
            return number
    raise _Rounded(
        f'{text:.60} would become {number!r}. To keep all digits of a Decimal, write "{text:.60}", and for a float, '
        f"write {number!r}"
    )


def _opens_indented_json(line: str) -> bool:
    return line == "{" or (line.startswith("[") and not line.endswith("]") and len(line) <= _LINE_CHARACTERS_MAX)


def _decoded(data: bytes, source: str) -> str:
    encoding = json.detect_encoding(data)
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        if is_compressed(data):
            raise UserError(f"{source} is compressed. Nothing was imported. Decompress it first.") from None
        number = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        raise UserError(
            f"{source} is not valid {error.encoding} in line {number}. Nothing was imported. Save it as UTF-8 text."
        ) from None


def _row_of(line: str, default_expiry: float | None) -> Row | StoredCall:
    if len(line) > _LINE_CHARACTERS_MAX:
        advice = "convert an array with: jq -c '.[]'" if line.startswith("[") else _SHAPE
        raise ValueError(f"it has {len(line):,} characters, and the limit is {_LINE_CHARACTERS_MAX:,}; {advice}")
    try:
        fields = json.loads(line, object_pairs_hook=_without_duplicates, parse_float=_exact_float)
    except json.JSONDecodeError as error:
        raise ValueError(f"not JSON at column {error.colno} ({error.msg}); {_SHAPE}") from None
    if isinstance(fields, list):
        raise UserError(f"{_SHAPE}. Convert an array with: jq -c '.[]'")
    if isinstance(fields, dict) and "call" in fields and "key" not in fields:
        return _call_of(fields)
    if not isinstance(fields, dict) or not {"key", "state"} <= fields.keys():
        raise ValueError(_SHAPE)
    _check_names(fields, _FIELDS)
    key, state = fields["key"], fields["state"]
    if not isinstance(key, str) or len(key.encode("utf-8", "surrogatepass")) > _KEY_BYTES_MAX:
        raise ValueError(f"the key must be a string of at most {_KEY_BYTES_MAX:,} bytes, got {key!r:.60}")
    if not isinstance(state, dict):
        raise UserError(f"the state must be an object, got {json.dumps(state):.60}")
    if (value := encode(f"{key!r:.100}", state)) == EMPTY:
        raise ValueError("the state is empty, which means that the record does not exist; remove the line")
    if fields.get("expires_at") is None:
        return Row(key, value, default_expiry)
    if (expires_at := _seconds_of(fields, "expires_at")) > agreed_time.time() + TTL_S_MAX:
        raise ValueError("expires_at is more than 10 years from now; omit it to keep the record forever")
    return Row(key, value, expires_at)


def _call_of(fields: dict[str, Any]) -> StoredCall:
    _check_names(fields, _CALL_FIELDS)
    if not 0 <= (due_ms := round(_seconds_of(fields, "due_at") * 1000)) < NEVER_MS:
        raise ValueError("due_at must be in the years 1970 to 2285")
    if not StoredCall.is_name(name := StoredCall.name_of(due_ms, fields["call"])):
        raise ValueError(f"call must be an ID of 32 lowercase hex digits, got {fields['call']!r:.60}")
    try:
        checked = StoredCall(name, json.dumps(fields, allow_nan=False).encode()).fields()
    except ValueError:
        raise ValueError("the task contains NaN or an infinity, which JSON lacks; use null instead") from None
    if checked is None or not checked.function:
        raise ValueError(
            'a task needs "to", such as "expire/5", and a JSON object as "arguments"; "failures" must be a count, and '
            '"error" a string'
        )
    if len(value := checked.encoded()) > (_FAILED_CALL_BYTES_MAX if checked.failures else CALL_BYTES_MAX):
        raise ValueError(f"the task has {len(value):,} bytes, and the limit is {CALL_BYTES_MAX:,}")
    return StoredCall(name, value)


def _check_names(fields: dict[str, Any], known: tuple[str, ...]) -> None:
    if unknown := [name for name in fields if name not in known]:
        raise ValueError(f"unknown field {unknown[0]!r:.60}; the fields are {', '.join(known)}")


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"the field {name!r:.60} occurs twice")
        fields[name] = value
    return fields


def _seconds_of(fields: dict[str, Any], name: str) -> float:
    text = fields.get(name, "")
    try:
        return parse_time(text if isinstance(text, str) else "").timestamp()
    except UnclearTime as unclear:
        expected = f"{name} must be a time with a zone, such as 2027-01-31T12:00:00Z, got {text!r:.60}"
        raise ValueError(f"{expected}. {unclear}".removesuffix(" ").removesuffix(".")) from None
