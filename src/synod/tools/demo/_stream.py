"""The requests of a run. They are generated, or read from JSON lines and fully validated before any process starts.

Each line is one request:

    {"id": "r-17", "type": "write", "key": "sku-17", "op": "reserve", "quantity": 2}
    {"id": "r-18", "type": "read", "key": "sku-17"}
"""

import json
import random
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Final, Literal

from synod.base import UserError, text_of

REQUESTS_DEFAULT: Final = 20_000
KEYS_DEFAULT: Final = 500
ZIPF_EXPONENT: Final = 0.99
"""Skew: the frequency of key k is proportional to 1 / k^0.99 [the Zipfian constant of YCSB, Cooper et al. 2010]."""

LINE_BYTES_MAX: Final = 65_536  # a request is a short line; a longer one means another kind of file
TEXT_BYTES_MAX: Final = 1_000  # of an id or a key; a service's key has at most 1,024, with the path before it
QUANTITY_MAX: Final = 1_000_000_000  # keeps every stock inside the 64 bits that readers of JSON can hold

type Op = Literal["restock", "reserve"]


@dataclass(frozen=True, slots=True)
class LedgerRequest:
    """A request that the load client sends.

    Args:
        id: identifies the request; a retry has the same id.
        type: whether the request writes or reads its key.
        key: the item.
        op: the operation of a write.
        quantity: the amount of a write, at least 1.
    """

    id: str
    type: Literal["write", "read"]
    key: str
    op: Op | None = None
    quantity: int = 0


def read_stream(source: str) -> list[LedgerRequest]:
    """Read all requests of a file, or of standard input for `-`.

    All are checked before the first one is sent, so that an invalid line does not leave a run half-done.

    Raises:
        UserError: the file cannot be read, a line is invalid, or two different requests have the same id; the message
            names the line.
    """
    if source == "-":
        return parse_stream(sys.stdin.buffer, "standard input")
    try:
        with Path(source).open("rb") as lines:
            return parse_stream(lines, source)
    except OSError as failure:
        raise UserError(f"{source} cannot be read: {failure.strerror}. Nothing was started.") from failure


def parse_stream(lines: Iterable[bytes], name: str) -> list[LedgerRequest]:
    """Parse lines as `read_stream` does; skip empty ones."""
    wanted: list[LedgerRequest] = []
    seen: dict[str, tuple[int, LedgerRequest]] = {}
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            request = parse_line(line)
        except ValueError as broken:
            raise UserError(f"line {number} of {name} is not a request: {broken}. Nothing was sent.") from broken
        first, same = seen.setdefault(request.id, (number, request))
        if same != request:
            raise UserError(
                f"line {number} of {name} reuses the id {request.id!r} of line {first} for a different request. "
                "Nothing was sent."
            )
        wanted.append(request)
    if not wanted:
        raise UserError(f"{name} contains no requests. Nothing was started.")
    return wanted


def parse_line(line: bytes) -> LedgerRequest:
    """One request.

    Raises:
        ValueError: the line is not a request; the text says why.
    """
    if len(line) > LINE_BYTES_MAX:
        raise ValueError(f"it has more than {LINE_BYTES_MAX} bytes")
    try:
        document = json.loads(text_of(line))
    except (ValueError, RecursionError) as broken:  # RecursionError: too many nested brackets
        begins_array = line.strip().startswith(b"[")
        why = "it starts an array: write one request per line, without brackets" if begins_array else broken
        raise ValueError(f"it is not JSON ({why})") from broken
    if not isinstance(document, dict):
        raise ValueError("it is not a JSON object")  # noqa: TRY004 - data, not a type in the program
    id_, kind, key = _text(document, "id"), document.get("type"), _text(document, "key")
    if key in (".", ".."):
        raise ValueError(f"its key is {key!r}, which cannot be part of a URL's path")
    if kind == "read":
        return LedgerRequest(id_, "read", key)
    if kind != "write":
        raise ValueError(f'its type is neither "write" nor "read", but {kind!r}')
    return LedgerRequest(id_, "write", key, *parse_change(document))


def _text(document: dict[str, object], name: str) -> str:
    value = document.get(name)
    if not isinstance(value, str) or not value:
        raise ValueError(f"its {name} must be a non-empty string")
    if any("\ud800" <= character <= "\udfff" for character in value):  # JSON can encode half a character
        raise ValueError(f"its {name} contains half of a surrogate pair, which UTF-8 cannot encode")
    if "\0" in value:
        raise ValueError(f"its {name} contains a zero byte, which databases cannot store")
    if len(value.encode()) > TEXT_BYTES_MAX:
        raise ValueError(f"its {name} has more than {TEXT_BYTES_MAX:,} bytes")
    return value


def parse_change(document: dict[str, object]) -> tuple[Op, int]:
    """Return operation and quantity of a write.

    Raises:
        ValueError: one of them is invalid.
    """
    op, quantity = document.get("op"), document.get("quantity")
    if op != "restock" and op != "reserve":
        raise ValueError(f'its op is neither "restock" nor "reserve", but {op!r}')
    if not isinstance(quantity, int) or isinstance(quantity, bool) or not 1 <= quantity <= QUANTITY_MAX:
        raise ValueError(f"its quantity must be an integer from 1 to {QUANTITY_MAX}, got {quantity!r}")
    return ("restock" if op == "restock" else "reserve"), quantity


def generate(count: int = REQUESTS_DEFAULT, keys: int = KEYS_DEFAULT, seed: int = 0) -> list[LedgerRequest]:
    """Generate requests with Zipfian keys, a third of them writes; equal seeds give equal requests."""
    rng = random.Random(seed)
    weights = list(accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, keys + 1)))
    wanted: list[LedgerRequest] = []
    for number, key in enumerate(rng.choices(range(keys), cum_weights=weights, k=count)):
        id_, sku = f"g{seed}-{number}", f"sku-{key}"
        if rng.randrange(3):
            wanted.append(LedgerRequest(id_, "read", sku))
        elif rng.randrange(2):
            wanted.append(LedgerRequest(id_, "write", sku, "restock", rng.randrange(1, 11)))
        else:
            wanted.append(LedgerRequest(id_, "write", sku, "reserve", rng.randrange(1, 6)))
    return wanted
