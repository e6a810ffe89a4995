"""Turn the plain text of docstrings and help texts into Markdown for a page in docs/reference."""

import re
from collections.abc import Iterable, Sequence


def prose(text: str) -> str:
    """Join the lines of a text, escape it outside of code spans, and link the pages of the manual that it names."""
    parts = " ".join(text.split()).split("`")
    for index in range(0, len(parts), 2):
        escaped = re.sub(r"[\[\]*|]", r"\\\g<0>", parts[index]).replace("<", "&lt;")
        parts[index] = re.sub(r"\bdocs/(([\w/-]+)\.md(?:#[\w-]+)?)", r"[\2](../\1)", escaped)
    return "`".join(parts)


def code(names: Iterable[str]) -> str:
    """Return names as a list of code spans."""
    return ", ".join(f"`{name}`" for name in names)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of plain texts."""
    return "\n".join(f"| {' | '.join(map(prose, row))} |" for row in (head, ["---"] * len(head), *rows))


def entries(terms: Iterable[tuple[str, str]]) -> str:
    """Return a list of terms, each with its explanation."""
    return "\n".join(f"- {prose(term)}: {prose(text)}" for term, text in terms)


def document(blocks: Iterable[str]) -> str:
    """Join the blocks that are not empty."""
    return "\n\n".join(filter(None, blocks)) + "\n"
