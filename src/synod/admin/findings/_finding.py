"""A finding: what is wrong, how urgent it is, and what to do."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Self

type Document = dict[str, Any]

type Level = Literal["critical", "warning", "note"]
"""`critical`: something does not work, or data is about to be lost. `warning`: the cell works, but needs attention. `note`: worth
knowing, and possibly intended."""

LEVELS: Final[tuple[Level, ...]] = ("critical", "warning", "note")

type Sentence = Sequence[Any]
"""An English template, followed by the values for its placeholders `{0}`, `{1}` and so on. The dashboard translates the
template. Write sentences as list literals, by which a test finds those that lack a translation."""

_KINDS: Final[dict[Level, str]] = {"critical": "act", "warning": "look", "note": "note"}
"""The names of the levels in the dashboard's data."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that an operator should know.

    Args:
        level: how urgent it is.
        id: names the kind of problem. Scripts depend on it, so it never changes; `_kinds` lists all ids.
        subject: what has the problem, such as a replica's id or a lock's path; empty for the whole cell.
        problem: what is wrong, as a headline.
        details: the evidence and the consequences.
        advice: what to do.
        more: fields for the dashboard's links and buttons.
    """

    level: Level
    id: str
    subject: str
    problem: Sentence
    details: Sequence[Sentence] = ()
    advice: Sequence[Sentence] = ()
    more: Mapping[str, Any] = field(default_factory=dict)

    @property
    def key(self) -> str:
        """The id and the subject, which together are unique."""
        return f"{self.id}:{self.subject}" if self.subject else self.id

    def document(self) -> Document:
        """Return the finding as the dashboard receives it."""
        sentences = {"title": self.problem, "why": [*self.details], "advice": [*self.advice]}
        return {"kind": _KINDS[self.level], "id": self.key, **sentences, **self.more}

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> Self:
        """Read a finding from the data of a dashboard."""
        id_, _, subject = document["id"].partition(":")
        level = next((level for level in LEVELS if _KINDS[level] == document["kind"]), LEVELS[1])
        return cls(level, id_, subject, document["title"], document["why"], document["advice"])


def english(sentence: Sentence) -> str:
    """Return a sentence with its placeholders filled in."""
    template, *values = sentence
    return re.sub(r"\{(\d)\}", lambda found: str(values[int(found[1])]), template)


def quoted(reason: str) -> Sentence:
    """Return a message from elsewhere as a sentence. It has no translation."""
    return ["{0}", reason if reason.endswith(".") else f"{reason}."]
