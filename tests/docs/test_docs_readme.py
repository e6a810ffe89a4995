"""The examples of the README and the first pages run when they are pasted."""

from __future__ import annotations

import pytest

from _docs import README, at, blocks, empty


def test_the_readme_begins_with_two_commands() -> None:
    """A fresh machine: what to install, what runs the main job, what passes the tests."""
    first = README[: README.index("```sh")]
    assert "apt-get install python3 " in first
    assert len(first.splitlines()) < 12
    assert [line.split("#")[0].strip() for line in blocks("sh")[0].splitlines()] == ["make demo", "make test"]


def test_the_example_of_the_readme_prints_what_it_says(hosts: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The block with connect, pasted, against a cell that is really there."""
    [example] = [block for block in blocks("python") if "synod.connect" in block]
    empty(hosts)
    exec(at(hosts, example), {})
    assert capsys.readouterr().out.splitlines() == ["True", "b'v2'"]


def test_the_service_of_the_readme_can_be_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new user pastes it into a file of its own, without a cell; `synod run` starts it."""
    monkeypatch.delenv("SYNOD_CELL", raising=False)
    [example] = [block for block in blocks("python") if "synod.Service(" in block]
    exec(example, {"__name__": "shop"})
