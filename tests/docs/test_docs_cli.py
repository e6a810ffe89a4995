"""The reference of the commands agrees with the code."""

import contextlib
import json
import re

import click
import pytest
from click.testing import CliRunner
from website.commands import commands, runnable

import synod
import synod.recipes
import synod.service
from _docs import empty
from synod.tools.cli._app import app
from synod.tools.cli._json_keys import JSON_KEYS

COMMANDS = {path: command for name in app.commands for path, command in runnable(name, app.commands[name])}


def help_of(path: str) -> str:
    return CliRunner().invoke(app, [*path.split(), "--help"], catch_exceptions=False).output


def test_the_example_of_create_works_in_a_new_cell(hosts: str) -> None:
    """The example of `synod rm` then deletes what it has made."""
    empty(hosts)
    for name in ("create", "rm"):
        [example] = re.findall(rf"^synod ({name} .*)$", commands(), flags=re.MULTILINE)
        assert not app([*example.split(), "--cell", hosts], standalone_mode=False)
    with synod.BlockingCell(hosts) as cell:
        assert cell.children("/") == ["zookeeper"]


def test_the_list_of_commands_is_that_of_the_code() -> None:
    """Every command, argument, option and default, as `--help` explains it."""
    shared_list, *parts = commands().split("### `synod ")
    sections = dict(part.split("`", 1) for part in parts)
    assert {path.split()[0] for path in sections} == set(app.commands) - {"instance"}
    for path, command in COMMANDS.items():
        names = {name for p in command.params if isinstance(p, click.Option) and not p.hidden for name in p.opts}
        listed = " ".join(re.findall(r"^- `(.*?)`", sections[path], flags=re.MULTILINE))
        for earlier, repeated in re.findall(r"^\[As for `(.*?)`\].*?: (.*)", sections[path], flags=re.MULTILINE):
            for typed in re.findall(r"`(.*?)`", repeated):
                assert f"\n- `{typed}`: " in sections[earlier], path
                listed += f" {typed}"
        shared = "".join(re.findall(r"^\[Shared options\].*?: (.*)", sections[path], flags=re.MULTILINE))
        assert names <= set(re.findall(r"-[\w-]+", f"{listed} {shared}")), path
        for name in re.findall(r"--\w+", shared):
            assert f"- `{name}" in shared_list, path


def test_the_reference_says_that_run_makes_a_cell_of_its_own() -> None:
    """Other commands fall back to the cell of `synod up`. `synod run` does not, so its `--cell` is not the shared one."""
    section = commands().partition("### `synod run`")[2].partition("###")[0]
    assert re.search(r"^- `--cell HOSTS`: .* a private cell ", section, flags=re.MULTILINE)


def test_the_reference_leaves_out_hidden_commands() -> None:
    """The page promises that its commands are stable, and `synod instance` is only for `synod run`."""
    assert "synod instance" not in commands()


def test_help_cuts_off_no_summary() -> None:
    """On a terminal of 80 columns, each list of commands shows the first sentence of each in full."""
    for group in (app, *(command for command in app.commands.values() if isinstance(command, click.Group))):
        listed = group.get_help(click.Context(group, terminal_width=78)).rpartition("Show this message and exit.")[2]
        assert "..." not in listed


def test_defaults_are_shown_as_a_user_would_type_them() -> None:
    """An empty default is left out, a number has no exponent or needless fraction, and a range is no formula."""
    for path in COMMANDS:
        assert not re.findall(r"default:\s+(?:|[\d.]+e[+-]\d+|\d+\.0)[;\]]|\bx[<>]", help_of(path)), path


def test_help_starts_with_what_most_users_need() -> None:
    text = help_of("run")
    assert text.index("\n  --host ") < text.index("\n  --join ") < text.index("\n  --linger ")
    assert "--join" in help_of("").partition("Set up a cell:")[2].partition("Operate a cell:")[0]


def test_each_command_that_accepts_json_explains_its_keys() -> None:
    accepting = {path for path, command in COMMANDS.items() if any("--json" in p.opts for p in command.params)}
    assert accepting == set(JSON_KEYS) == {path for path in COMMANDS if "JSON output:" in help_of(path)}
    assert commands().count("**JSON output:**") == len(accepting)


def test_the_keys_of_json_are_those_of_the_commands(hosts: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The help names every key that the commands about znodes print, and those of `status`."""
    empty(hosts)
    for words in (["create", "/a"], ["set", "/a", "b"], ["get", "/a"], ["ls"], ["rm", "/a"], ["jobs"], ["status"]):
        with pytest.raises(SystemExit) if words == ["status"] else contextlib.nullcontext():
            app([*words, "--json", "--cell", hosts], standalone_mode=False)
        told = JSON_KEYS[words[0]]
        assert set(json.loads(capsys.readouterr().out)) <= set(re.findall(r"`(\w+)`", told)), words
