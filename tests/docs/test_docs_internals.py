"""The pages for contributors agree with the code."""

import re
import textwrap

import pytest

from _docs import ROOT


def test_the_example_for_contributors_runs_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    """The seed breaks no promise."""
    [example] = re.findall(r"```python\n(.*?) *```", (ROOT / "CONTRIBUTING.md").read_text(), flags=re.DOTALL)
    exec(textwrap.dedent(example), {})
    assert capsys.readouterr().out == "None\n"
