"""Text files from different editors are read, or refused with the reason."""

from __future__ import annotations

import pytest

from synod.base import counted, text_of


@pytest.mark.parametrize("text", ["", "a", "id = 1\n", "é\r\n"])
def test_a_byte_order_mark_is_no_text(text):
    """Windows editors write a byte-order mark before UTF-8."""
    assert text_of(text.encode()) == text_of(text.encode("utf-8-sig")) == text


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_another_encoding_is_named(encoding):
    """UTF-16 is recognized with and without a byte-order mark."""
    with pytest.raises(ValueError, match="saved as UTF-16: save it as UTF-8"):
        text_of("id = 1\n".encode(encoding))


def test_a_byte_that_is_no_utf_8_is_shown_with_its_line():
    """For example, a comment may be written in Latin-1."""
    with pytest.raises(ValueError, match="line 2 contains the byte 0xe9, which is not UTF-8"):
        text_of("id = 1\n# réplica\n".encode("latin-1"))


def test_only_one_of_a_thing_is_singular():
    """No message says "1 znodes"."""
    assert [counted(number, "znode") for number in (0, 1, 2_000)] == ["0 znodes", "1 znode", "2,000 znodes"]
