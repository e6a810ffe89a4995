"""Each mutant still fits the code and names an existing test. `make mutants` runs them."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from mutants.catalog import ROOT, DoesNotFitError, Mutant, load


@pytest.fixture(scope="module")
def mutants() -> list[Mutant]:
    return load()


def test_names_are_unique(mutants: list[Mutant]) -> None:
    """The manual and the runner refer to a mutant by its name."""
    assert len(mutants) > 1000
    assert [name for name, count in Counter(mutant.name for mutant in mutants).items() if count > 1] == []


def test_every_mutant_fits_the_code(mutants: list[Mutant]) -> None:
    """A mutant that no longer applies proves nothing. Without this test, only a run of all mutants would show it."""
    problems = []
    for mutant in mutants:
        try:
            mutant.sources()
        except DoesNotFitError as error:
            problems.append(f"{mutant.name}: {error}")
    assert not problems, "\n".join(problems)


def test_every_mutant_names_an_existing_test(mutants: list[Mutant]) -> None:
    """Whoever renames or moves a test learns at once which mutants depend on it."""
    problems = []
    for mutant in mutants:
        path, _, test = mutant.test.partition("::")
        function = f"def {test.partition('[')[0].rpartition('::')[2]}(" if test else ""
        if not path.startswith("sim ") and not ((ROOT / path).exists() and function in (ROOT / path).read_text()):
            problems.append(f"{mutant.name}: {mutant.test}")
    assert not problems, "\n".join(problems)


@pytest.mark.slow
def test_no_mutant_has_an_undefined_name_or_a_syntax_error(mutants: list[Mutant], tmp_path: Path) -> None:
    """A rename outdates the new text of a mutant even if its old text still fits."""
    pytest.importorskip("ruff")
    for mutant in mutants:
        for file, text in mutant.sources().items():
            if mutant.raises != "NameError":
                (tmp_path / f"{mutant.name}.{Path(file).name}").write_text(text)
    options = ["--isolated", "--no-cache", "--select=F821", "--target-version=py315", "--output-format=concise"]
    command = [sys.executable, "-m", "ruff", "check", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
