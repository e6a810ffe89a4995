"""A command needs the default cell only if it uses that cell."""

import click
import pytest
from click.testing import CliRunner

from synod.tools.cli._app import app as root


def command_lines(command, *words):
    yield words
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from command_lines(command.get_command(context, name), *words, name)


@pytest.mark.parametrize(("variable", "error"), [("SYNOD_SECRET", "no cell is named"), ("SYNOD_CELL", "`local`")])
def test_help_and_an_explicit_cell_work_without_a_usable_default(variable, error):
    value = "local" if variable == "SYNOD_CELL" else CliRunner().invoke(root, ["secret"]).stdout.strip()
    runner = CliRunner(env={"SYNOD_CELL": None, variable: value})
    for words in command_lines(root):
        assert runner.invoke(root, [*words, "--help"]).exit_code == 0, words
    assert "noport" in runner.invoke(root, ["jobs", "history", "report", "--cell", "127.0.0.1:noport"]).output
    assert error in runner.invoke(root, ["jobs"]).output


@pytest.mark.parametrize("variable", ["SYNOD_SECRET", "SYNOD_CELL", "SYNOD_CONFIG"])
def test_commands_that_read_only_files_need_no_cell(variable, tmp_path):
    """During a recovery, a machine's environment has a secret without a cell, or a login that was deleted."""
    value = CliRunner().invoke(root, ["secret"]).stdout.strip() if variable == "SYNOD_SECRET" else "local"
    runner = CliRunner(env={"SYNOD_CELL": None, variable: value})
    source, target = str(tmp_path / "missing"), str(tmp_path / "new")
    for words in (
        ["backup", target, "--from-dir", source],
        ["verify", source],
        ["restore", source, "--data-dir", target],
    ):
        assert source in runner.invoke(root, words).output, words
