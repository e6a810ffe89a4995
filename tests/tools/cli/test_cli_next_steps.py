"""What a command tells you to do next fits the situation."""

from pathlib import Path

import pytest

from synod.tools.cli._locks import locks_text
from synod.tools.cli._member import show_machine


def test_locks_that_are_not_listed_are_counted():
    found = {"now_ms": 0, "deadlocks": [], "suspected": [], "locks": [], "more": 0, "idle": 258}
    said = locks_text(found, "")
    assert said.startswith("258 locks are held with no waiters.")
    assert "--find" in said


@pytest.mark.parametrize("role", ["learner", "observer"])
def test_only_a_learner_is_to_be_promoted(role, capsys):
    members = [{"id": 3, "role": "observer"}, {"id": 4, "role": role}]
    show_machine({"id": 4, "members": members}, Path("db4.tar"), as_json=False)
    said = capsys.readouterr().err
    assert "sudo synod install FILE" in said
    assert ("synod member promote 4" in said) == (role == "learner")
