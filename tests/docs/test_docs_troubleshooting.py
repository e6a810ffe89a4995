"""The messages that the troubleshooting page quotes are those of the code."""

from __future__ import annotations

import ast
import re

from _docs import ROOT, page, rows


def test_a_waiting_machine_logs_what_the_page_quotes() -> None:
    """An operator searches the page for the words in the log."""
    texts = [
        node.value
        for path in (ROOT / "src" / "synod" / "machine").glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    table = rows(page("operations/troubleshooting"), "join-messages")
    quoted = [words for row in table for words in re.findall(r"`([^`]+)`", row[0])]
    assert quoted
    assert [words for words in quoted if not any(words in text for text in texts)] == []
