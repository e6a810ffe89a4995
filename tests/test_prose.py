"""Comments, docstrings, messages, test names and docs stay in plain English: the count of odd phrases may only fall."""

from __future__ import annotations

from pathlib import Path

import pytest

import _prose
from _prose import examine, passages, phrases_in, rooms, stored_counts

ROOMS = rooms()


@pytest.mark.parametrize("room", sorted(ROOMS))
def test_a_room_gains_no_odd_phrase(room: str) -> None:
    """The sources and the tests of a room count together."""
    found, allowed = phrases_in(ROOMS[room]), stored_counts().get(room, 0)
    if len(found) > allowed:
        head = f"{room} has {len(found)} odd phrases, and may have {allowed}. Rewrite the sentences that you added:"
        pytest.fail("\n".join([head, *map(str, found)]), pytrace=False)


def test_stored_counts_are_lowered_and_never_raised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A room without odd phrases leaves the list, and a new room does not enter it."""
    page, counts = tmp_path / "page.md", tmp_path / "counts.toml"
    page.write_text("Nobody reads it anew.")
    counts.write_text("better = 3\nworse = 1\nclean = 1\n")
    monkeypatch.setattr(_prose, "COUNTS", counts)
    monkeypatch.setattr(_prose, "rooms", lambda: {"better": [page], "worse": [page], "new": [page], "clean": []})
    _prose.lower_counts()
    assert stored_counts() == {"better": 2, "worse": 1}


def test_comments_docstrings_messages_and_test_names_are_read(tmp_path: Path) -> None:
    """A sentence may go on in the next comment line, or in the next string. Other names are not read."""
    path = tmp_path / "module.py"
    path.write_text(
        '"""First."""\nnobody = 1  # a comment\n# that goes on\n\n# noqa: E501 -- a reason\n'
        'fail("one "\n f"message", "another")\ndef test_a_name(): ...\n'
    )
    always = [(1, "First."), (2, "a comment that goes on"), (5, "a reason"), (8, "a name")]
    assert list(passages(path, messages=False)) == always
    assert list(passages(path, messages=True)) == [*always[:3], (6, "one message"), (7, "another"), always[3]]


def test_a_page_is_read_without_its_code(tmp_path: Path) -> None:
    """Examples and names between backticks are not prose."""
    path = tmp_path / "page.md"
    path.write_text("# Title\n\n```sh\nsu nobody\n\n```\n\nThe user `nobody` reads\nit anew.\n")
    assert [(phrase.line, phrase.text) for phrase in examine(path)] == [(9, "anew")]


@pytest.mark.parametrize(
    "text",
    [
        "Nobody answers.",
        "Whoever leads sends it.",
        "Closed: who sends nothing is slow.",
        "What was sent is lost.",
        "This is to be deleted.",
        "It ends after so many tries.",
        "The log is read anew.",
    ],
)
def test_an_odd_phrase_is_found_with_its_line(text: str, tmp_path: Path) -> None:
    """The message names the file, the line and a better way to say it."""
    path = tmp_path / "module.py"
    path.write_text(f'"""Title.\n\n{text}\n"""\n')
    assert [phrase.line for phrase in examine(path)] == [3]


@pytest.mark.parametrize(
    "text",
    [
        "The client that leads sends it.",
        "It tells the caller who is the leader.",
        "Describes what happens next.",
        "The distance is to the next slot.",
        "Who holds the lock?",
    ],
)
def test_plain_sentences_pass(text: str, tmp_path: Path) -> None:
    """Ordinary uses of the same words are not counted."""
    (tmp_path / "module.py").write_text(f'"""{text}"""\n')
    assert examine(tmp_path / "module.py") == []
