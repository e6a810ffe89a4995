"""An import refuses a line that would take too much memory to parse, and accepts every valid state."""

import pytest

from synod.base import UserError
from synod.framework.state.admin import parse_lines
from synod.framework.state.models import STATE_BYTES_MAX


@pytest.mark.parametrize(("start", "cure"), [(b'{"key":"/a","state":{"a":[', "one object"), (b"[", "jq -c")])
def test_an_oversized_line_is_refused_before_it_is_parsed(start, cure):
    with pytest.raises(UserError, match=f"line 1: it has .* characters.*{cure}"):
        parse_lines(start + b"[]," * 1_000_000, "keys")


def test_the_largest_key_and_state_fit_with_every_character_escaped():
    text = b"\\u0061" * (STATE_BYTES_MAX - len('{"a":""}'))
    (row,) = parse_lines(b'{"key":"%s","state":{"a":"%s"}}' % (b"\\u0061" * 65_536, text), "keys")
    assert len(row.value) == STATE_BYTES_MAX
