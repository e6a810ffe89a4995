"""Read the mutants from the TOML files in this directory. CONTRIBUTING.md describes the format."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class DoesNotFitError(Exception):
    """The text that a mutant replaces is not in the file exactly once."""


@dataclass(frozen=True)
class Edit:
    """The replacement of one text in a file, whose path is relative to the repository."""

    file: str
    old: str
    new: str


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug, and the test that must notice it."""

    name: str
    edits: tuple[Edit, ...]
    reason: str
    test: str
    """A pytest node id, or `sim FIRST..LAST` for simulator seeds."""
    raises: str | None = None
    """The exception, or `Timeout`, that is the intended effect of this bug although it usually indicates a broken mutant."""

    def sources(self, root: Path = ROOT) -> dict[str, str]:
        """Return the mutated text of each file that this mutant edits.

        Raises:
            DoesNotFitError: the code has changed.
        """
        texts: dict[str, str] = {}
        for edit in self.edits:
            if not (root / edit.file).exists():
                raise DoesNotFitError(f"{edit.file} does not exist")
            text = texts.get(edit.file) or (root / edit.file).read_text()
            if (count := text.count(edit.old)) != 1:
                raise DoesNotFitError(f"{edit.file} contains the old text {count} times")
            texts[edit.file] = text.replace(edit.old, edit.new)
        return texts


def load(root: Path = ROOT) -> list[Mutant]:
    """Return all mutants of a repository."""
    mutants = []
    for path in sorted((root / "tests" / "mutants").glob("*.toml")):
        for name, fields in tomllib.loads(path.read_text()).items():
            first = Edit(fields.pop("file"), fields.pop("old"), fields.pop("new"))
            others = [Edit(**edit) for edit in fields.pop("also", ())]
            mutants.append(Mutant(name, (first, *others), **fields))
    return mutants
