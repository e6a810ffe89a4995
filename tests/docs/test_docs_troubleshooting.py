"""The messages that the troubleshooting page quotes are those of the code."""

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


def test_each_explained_log_message_is_in_the_source() -> None:
    """Numbers are examples, and the code may join the parts of a message at a colon."""
    source = "\n".join(path.read_text() for path in (ROOT / "src" / "synod").rglob("*.py"))
    source = re.sub(r"\{[^{}\n]*\}|%[ds]", "#", source)
    mark = "<!-- table: log -->\n"
    table = [row for text in page("operations/troubleshooting").split(mark)[1:] for row in rows(mark + text, "log")]
    quoted = [words for row in table for words in re.findall(r"`([^`]+)`", row[0])]
    assert quoted
    assert [part for words in quoted for part in re.sub(r"\d+", "#", words).split(": ") if part not in source] == []
