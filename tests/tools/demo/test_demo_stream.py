"""The requests of the demo: valid ones, and those that are refused before anything is started."""

import json
from collections import Counter
from pathlib import Path

import pytest

from synod.base import UserError
from synod.tools.demo import run
from synod.tools.demo._stream import LedgerRequest, generate, parse_stream

WRITE = b'{"id": "r-1", "type": "write", "key": "sku-17", "op": "reserve", "quantity": 2}'
READ = b'{"id": "r-2", "type": "read", "key": "sku-17"}'


def test_a_stream_of_json_lines_is_taken_in_order() -> None:
    """Writes contain a change, reads do not, and empty lines are skipped."""
    assert parse_stream([WRITE, b"", READ], "x") == [
        LedgerRequest("r-1", "write", "sku-17", "reserve", 2),
        LedgerRequest("r-2", "read", "sku-17"),
    ]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b'{"id": "r-9", "type": "wr', "it is not JSON"),
        (b"[" * 60_000, "it is not JSON"),
        (b"[1]", "it is not a JSON object"),
        (b'{"type": "read", "key": "k"}', "its id must be a non-empty string"),
        (b'{"id": "r", "type": "read"}', "its key must be a non-empty string"),
        (b'{"id": "r", "type": "delete", "key": "k"}', 'its type is neither "write" nor "read"'),
        (b'{"id": "r", "type": "write", "key": "k", "op": "steal", "quantity": 1}', "its op is neither"),
        (b'{"id": "r", "type": "write", "key": "k", "op": "restock", "quantity": 0}', "its quantity must be"),
        (b'{"id": "r", "type": "write", "key": "k", "op": "restock", "quantity": true}', "its quantity must be"),
        ('{"id": "r", "type": "read", "key": "k"}'.encode("utf-16"), "Save the file as UTF-8"),
        (b"[", "it starts an array: write one request per line"),
        (b'{"id": "r-1", "type": "read", "key": "other"}', "reuses the id 'r-1' of line 1 for a different request"),
        (b'{"id": "r", "type": "read", "key": ".."}', "its key is '..', which cannot be part of a URL's path"),
        (b'{"id": "r", "type": "read", "key": "\\ud800"}', "its key contains half of a surrogate pair"),
        (b'{"id": "\\udfff", "type": "read", "key": "k"}', "its id contains half of a surrogate pair"),
        (b'{"id": "r", "type": "read", "key": "\xff"}', "it is not JSON"),
        (b'{"id": "r", "type": "read", "key": "\\u0000"}', "its key contains a zero byte"),
        (b'{"id": "' + b"r" * 1_001 + b'", "type": "read", "key": "k"}', "its id has more than 1,000 bytes"),
        (b'{"id": "' + b"r" * 70_000 + b'"}', "it has more than 65536 bytes"),
    ],
)
def test_an_invalid_line_is_named_with_its_number(line: bytes, why: str) -> None:
    """The message says which line is wrong and why, and that nothing was sent."""
    with pytest.raises(UserError) as caught:
        parse_stream([WRITE, line, READ], "the file")
    assert "line 2 of the file" in str(caught.value)
    assert why in str(caught.value)
    assert "Nothing was sent" in str(caught.value)


@pytest.mark.parametrize("text", ["", "\n\n"])
def test_an_empty_stream_is_refused(tmp_path: Path, text: str) -> None:
    """A run without requests would prove nothing."""
    path = tmp_path / "requests.jsonl"
    path.write_text(text)
    with pytest.raises(UserError, match=r"contains no requests\. Nothing was started"):
        run(requests=str(path))


def test_a_missing_file_is_a_usage_error(tmp_path: Path) -> None:
    """One sentence, before anything is started."""
    with pytest.raises(UserError, match=r"cannot be read: No such file or directory\. Nothing was started"):
        run(requests=str(tmp_path / "nowhere"))


def test_the_generated_stream_is_what_the_demo_promises() -> None:
    """20,000 requests for 500 keys with a skewed distribution, a third of them writes; equal seeds give equal
    requests."""
    stream = generate()
    assert len(stream) == 20_000
    assert stream == generate()
    assert stream != generate(seed=1)
    keys = Counter(wanted.key for wanted in stream)
    assert 490 <= len(keys) <= 500, "a few rare keys may be missing"
    assert sum(count for _, count in keys.most_common(50)) > len(stream) / 2, "skewed"
    writes = sum(wanted.type == "write" for wanted in stream)
    assert abs(writes / len(stream) - 1 / 3) < 0.02
    as_lines = [
        json.dumps({"id": w.id, "type": w.type, "key": w.key, "op": w.op, "quantity": w.quantity}).encode()
        for w in stream[:100]
    ]
    assert parse_stream(as_lines, "x") == stream[:100]


def test_a_byte_order_mark_is_ignored() -> None:
    """Windows editors put one before the first line."""
    assert parse_stream([b"\xef\xbb\xbf" + WRITE, READ], "the file") == parse_stream([WRITE, READ], "the file")
