"""Finds phrases that are rare in plain technical English, in comments, docstrings, messages, test names and docs.

Each pattern stands for a habit that makes a sentence hard to read for newcomers. A match is a hint to rewrite the whole
sentence, and not only the words that were found.

`python tests/_prose.py` lowers the counts in `prose_counts.toml` to the present ones. It never raises a count.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parent.parent
COUNTS = Path(__file__).with_name("prose_counts.toml")

_CLAUSE = r"(?:\A|[.:;]\s+)"
"""The start of a clause."""

_HABITS = {
    "a program is not a person: name the replica, the client or the caller": (
        r"\b(?:no|some|any|every)body\b",
        r"\bwhoever\b",
        _CLAUSE + r"who\b(?![^.]*\?)",
        r"\b(?:to|of|from|for|by|with) who\b",
    ),
    "name the subject of the sentence": (
        _CLAUSE
        + r"what (?:is|was|has|had|can|cannot|may|does|did|comes?|came|waits|follows|goes|lies|stands|arrives)\b",
    ),
    "say 'must' or 'will'": (r"\b(?:is|are|was|were) to (?!(?:the|an?|its)\b)[a-z]+\b",),
    "give the number, or say 'this time' or 'then'": (r"\b(?:after|for|in|of) so (?:long|many|much|often)\b",),
    "say 'again', 'in the meantime', 'so', 'still', 'forever' or 'finally'": (
        r"\b(?:anew|meanwhile|thereby|all the same|for ever|at last)\b",
    ),
}

_PATTERNS = [(advice, re.compile(pattern, re.IGNORECASE)) for advice, all_of in _HABITS.items() for pattern in all_of]

_HINTS = (
    "body",
    "who",
    "what ",
    "is to ",
    "are to ",
    "was to ",
    "were to ",
    " so ",
    "anew",
    "meanwhile",
    "thereby",
    "all the same",
    "for ever",
    "at last",
)
"""Each match of a pattern contains one of these. Most passages have none, and skipping them saves most of the time."""


@dataclass(frozen=True)
class Phrase:
    """A phrase that was found."""

    path: Path
    line: int
    text: str
    advice: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.text!r}: {self.advice}"


_TOKEN = re.compile(
    r""""{3}[^"\\]*(?:(?:\\.|"(?!""))[^"\\]*)*"{3}|\'{3}.*?\'{3}|"[^"\\\n]*(?:\\.[^"\\\n]*)*"|'[^'\\\n]*(?:\\.[^'\\\n]*)*'|\#[^\n]*""",
    re.DOTALL,
)
"""A string or a comment. `tokenize` and `ast` find the same ones, and take ten times as long."""

_CONTINUES = {
    "comment": re.compile(r"[^\n]*\n[^\n]*"),
    "message": re.compile(r"\s*[fr]*"),
    "docstring": re.compile(r"(?!)"),
}
"""The code between two tokens of one passage, for each kind of passage."""


def passages(path: Path, *, messages: bool) -> Iterator[tuple[int, str]]:
    """Yield the texts of a Python file or a page, each with its first line. `messages` includes all strings."""
    source = path.read_text()
    found = _paragraphs(source) if path.suffix == ".md" else sorted([*_texts(source, messages), *_test_names(source)])
    line, counted = 1, 0
    for start, text in found:
        line += source.count("\n", counted, start)
        counted = start
        yield line, text


def _texts(source: str, messages: bool) -> list[tuple[int, str]]:
    """Return comments and strings with their offsets. Consecutive comment lines, or adjacent strings, are one text."""
    found: list[tuple[int, str]] = []
    last_kind, last_end = "", 0
    for token in _TOKEN.finditer(source):
        text = token[0]
        if text[0] == "#":
            kind, text = (
                "comment",
                re.sub(r"^#(?:!.*|\s*(?:noqa|type:|fmt:)[^#]*?(?:--|#|$))?", "", text).strip("# ") + " ",
            )
        elif text[:3] in ('"""', "'''"):
            kind, text = "docstring", text[3:-3]
        elif messages:
            kind, text = "message", text[1:-1]
        else:
            continue
        if kind == last_kind and _CONTINUES[kind].fullmatch(source, last_end, token.start()):
            found[-1] = (found[-1][0], found[-1][1] + text)
        else:
            found.append((token.start(), text))
        last_kind, last_end = kind, token.end()
    return [(start, text.rstrip()) for start, text in found]


def _test_names(source: str) -> list[tuple[int, str]]:
    return [(name.start(), name[1].replace("_", " ")) for name in re.finditer(r"def test_(\w+)", source)]


def _paragraphs(source: str) -> list[tuple[int, str]]:
    """Return the paragraphs of a page with their offsets. Code is replaced by as many spaces, so offsets stay valid."""
    text = re.sub(r"```.*?```|`[^`]*`", lambda code: re.sub(r".", " ", code[0]), source, flags=re.DOTALL)
    return [(paragraph.start(), paragraph[0]) for paragraph in re.finditer(r".+(?:\n.+)*", text)]


def examine(path: Path, *, messages: bool = True) -> list[Phrase]:
    """Return the odd phrases of a file."""
    found = []
    for line, text in passages(path, messages=messages):
        plain = " ".join(text.lower().split())
        if any(hint in plain for hint in _HINTS):
            for advice, pattern in _PATTERNS:
                for match in pattern.finditer(text.replace("\n", " ")):
                    at = line + text.count("\n", 0, match.end())
                    found.append(Phrase(path, at, " ".join(match[0].split()), advice))
    return found


def rooms() -> dict[str, list[Path]]:
    """Return the files of each room: its source and its tests. The English pages are `docs`, other files are `top`."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    found = {"docs": sorted(page for page in pages if "zh" not in re.split(r"[./]", str(page.relative_to(ROOT))))}
    for top in (ROOT / "src" / "synod", ROOT / "tests"):
        for path in sorted(top.rglob("*.py")):
            found.setdefault("top" if path.parent == top else _package_of(path.relative_to(top)), []).append(path)
    return found


def _package_of(path: Path) -> str:
    """Return the name of the innermost package that is no mere group, such as `paxos` for `core/paxos/_gate.py`."""
    return path.parts[:-1][:2][-1] if path.parts[0] != "django" else "django"


def phrases_in(files: list[Path]) -> list[Phrase]:
    """Return the odd phrases of a room. Strings in tests are data, and are not read."""
    return [phrase for path in files for phrase in examine(path, messages=not path.is_relative_to(ROOT / "tests"))]


def stored_counts() -> dict[str, int]:
    """Return the maximum number of odd phrases for each room. A room that is not listed may have none."""
    return tomllib.loads(COUNTS.read_text())


def lower_counts() -> None:
    """Store the present count of each room, where it is below the stored one."""
    files = rooms()
    counts = {room: min(count, len(phrases_in(files.get(room, [])))) for room, count in stored_counts().items()}
    head = (
        "# Maximum number of odd phrases in each room; 0 if it is not listed. `python tests/_prose.py` lowers them.\n"
    )
    COUNTS.write_text(head + "".join(f"{room} = {count}\n" for room, count in sorted(counts.items()) if count))


if __name__ == "__main__":
    lower_counts()
