"""Choose the mutants that CI runs: the same ones for the same commit, and mostly those of recently changed files."""

import random
import subprocess
from collections.abc import Sequence
from pathlib import Path

from mutants.catalog import Mutant

_COMMITS = 20
"""How far back a change counts as recent. A clone may have no base branch to compare with."""


def sample(mutants: Sequence[Mutant], size: int, root: Path) -> list[Mutant]:
    """Fill up to three quarters of a sample with mutants whose code or test changed last, and the rest at random."""
    uncommitted = _git(root, "diff", "--name-only", "HEAD")
    # The oldest commit of a shallow clone has no parent, and seems to add every file.
    commits = _git(root, "log", f"-{_COMMITS}", "--min-parents=1", "--name-only", "--format=%x00").split("\0")
    shuffled = random.Random(_git(root, "rev-parse", "HEAD")).sample(mutants, len(mutants))
    changed = dict.fromkeys(
        mutant
        for files in map(str.splitlines, (uncommitted, *commits))
        for mutant in shuffled
        if mutant.test.partition("::")[0] in files or any(edit.file in files for edit in mutant.edits)
    )
    return list(dict.fromkeys([*list(changed)[: size * 3 // 4], *shuffled]))[:size]


def _git(root: Path, *arguments: str) -> str:
    """Return the output of a git command, which is empty outside a repository."""
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False).stdout
