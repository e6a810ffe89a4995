"""The pages for contributors, and the list of failure modes, agree with the code."""

from __future__ import annotations

import re
import textwrap

import pytest

from _docs import ROOT
from synod.tools.torment import FAULTS


def test_every_promise_has_its_evidence() -> None:
    """Each line of the guarantees, and each bug of another system, has tests and a bug made on purpose that they find."""
    text = (ROOT / "docs" / "internals" / "evidence.md").read_text()
    sections = dict(re.findall(r"^### (.*?)\n(.*?)(?=^##|\Z)", text, flags=re.DOTALL | re.MULTILINE))
    tables = re.findall(
        r"^\| When \| Then \|\n\|---\|---\|\n(.*?)\n\n",
        (ROOT / "docs" / "reference" / "failure-modes.md").read_text(),
        flags=re.DOTALL | re.MULTILINE,
    )
    promises = [line.split(" | ")[0].removeprefix("| ") for table in tables for line in table.splitlines()]
    assert list(sections)[: len(promises)] == promises
    assert len(promises) >= 61
    assert len(sections) >= len(promises) + 26
    for name, section in sections.items():
        assert re.search(r"^- Tests:\s[^`]*`tests/", section, flags=re.MULTILINE), name
        assert re.search(r"^- Mutants:\s+`[\w-]+", section, flags=re.MULTILINE), name


def test_the_example_for_contributors_runs_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    """The seed breaks no promise."""
    [example] = re.findall(r"```python\n(.*?) *```", (ROOT / "CONTRIBUTING.md").read_text(), flags=re.DOTALL)
    exec(textwrap.dedent(example), {})
    assert capsys.readouterr().out == "None\n"


def test_every_fault_of_torment_is_in_its_document() -> None:
    """The table of docs/internals/fault-injection.md is the code's."""
    text = (ROOT / "docs" / "internals" / "fault-injection.md").read_text()
    assert dict(re.findall(r"^\| `([\w-]+)` \| (.*) \|$", text, flags=re.MULTILINE)) == dict(FAULTS)
