"""Text files from different editors are read, or refused with the reason."""

import pytest

from synod.base import counted, text_of


@pytest.mark.parametrize("text", ["", "a", "id = 1\n", "é\r\n"])
def test_a_byte_order_mark_is_no_text(text):
    """Windows editors write a byte-order mark before UTF-8."""
    assert text_of(text.encode()) == text_of(text.encode("utf-8-sig")) == text


@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
def test_another_encoding_is_refused_with_its_line(mark):
    """For example, a comment may be written in Latin-1."""
    with pytest.raises(ValueError, match=r"^line 2 is not UTF-8\. Save the file as UTF-8$"):
        text_of(mark + "id = 1\n#\xe9\n".encode("latin-1"))


def test_only_one_of_a_thing_is_singular():
    """No message says "1 znodes"."""
    assert [counted(number, "znode") for number in (0, 1, 2_000)] == ["0 znodes", "1 znode", "2,000 znodes"]
