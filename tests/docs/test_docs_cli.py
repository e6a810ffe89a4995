"""The reference of the commands agrees with the code."""

from __future__ import annotations

import contextlib
import json
import re

import click
import pytest

import synod
import synod.recipes
import synod.service
from _docs import empty, page
from synod.tools.cli import _reference
from synod.tools.cli._app import app


def test_the_example_of_create_works_in_a_new_cell(hosts: str) -> None:
    """The example of `synod rm` then deletes what it has made."""
    empty(hosts)
    for name in ("create", "rm"):
        [example] = re.findall(rf"^synod ({name} .*)$", _reference.commands(), flags=re.MULTILINE)
        assert not app([*example.split(), "--cell", hosts], standalone_mode=False)
    with synod.BlockingCell(hosts) as cell:
        assert cell.children("/") == ["zookeeper"]


def test_the_list_of_commands_is_that_of_the_code() -> None:
    """Every command, argument, option and default, as `--help` explains it."""
    text = page("reference/cli")
    assert _reference.replaced(text) == text, "run: python -m synod.tools.cli._reference docs/reference/cli.md"


def test_the_reference_says_that_run_makes_a_cell_of_its_own() -> None:
    """Other commands fall back to the cell of `synod up`. `synod run` does not, so its `--cell` is not the shared one."""
    section = _reference.commands().partition("### `synod run`")[2].partition("###")[0]
    assert re.search(r"^\| `--cell HOSTS` \| .* a new one ", section, flags=re.MULTILINE)


def test_the_reference_leaves_out_hidden_commands() -> None:
    """The page promises that its commands are stable, and `synod instance` is only for `synod run`."""
    assert "synod instance" not in _reference.commands()


def test_help_cuts_off_no_summary() -> None:
    """On a terminal of 80 columns, each list of commands shows the first sentence of each in full."""
    for group in (app, *(command for command in app.commands.values() if isinstance(command, click.Group))):
        listed = group.get_help(click.Context(group, terminal_width=78)).rpartition("Show this message and exit.")[2]
        assert "..." not in listed


def test_defaults_are_shown_as_a_user_would_type_them() -> None:
    """An empty default is left out, and a large number has no exponent."""
    assert not re.findall(r"default `(?:|[\d.]+e[+-]\d+)`", _reference.commands())


def test_each_command_that_accepts_json_has_a_row_of_keys() -> None:
    """A row may name several commands of a group, as in `member list`, `promote`, `remove`."""
    listed = set()
    for cell in re.findall(r"^\| (`.*?) \|", page("reference/cli").partition("\n## JSON\n")[2], flags=re.MULTILINE):
        names = [name.partition(" --")[0] for name in re.findall(r"`(.*?)`", cell)]
        group = names[0].rpartition(" ")[0]
        listed |= {name if " " in name or not group else f"{group} {name}" for name in names}
    sections = _reference.commands().split("### `synod ")[1:]
    assert listed == {re.match(r"[a-z -]+", section)[0].strip() for section in sections if "`--json`" in section}


def test_the_keys_of_json_are_those_of_the_commands(hosts: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The page names every key that the commands about znodes print, and those of `status`."""
    empty(hosts)
    keys = {row[1]: row[2] for line in page("reference/cli").splitlines() if len(row := line.split("|")) == 4}
    for words in (["create", "/a"], ["set", "/a", "b"], ["get", "/a"], ["ls"], ["rm", "/a"], ["jobs"], ["status"]):
        with pytest.raises(SystemExit) if words == ["status"] else contextlib.nullcontext():
            app([*words, "--json", "--cell", hosts], standalone_mode=False)
        [told] = [about for names, about in keys.items() if f"`{words[0]}`" in names and "`--" not in names]
        assert set(json.loads(capsys.readouterr().out)) <= set(re.findall(r"`(\w+)`", told)), words
