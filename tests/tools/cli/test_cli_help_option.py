"""The help option of a command does not depend on how the command was first used."""

import click
from click.testing import CliRunner

from synod.tools.cli._options import Command, Group


def test_a_command_accepts_h_after_it_was_used_without_its_group():
    command = Command("count", help="Count the records.")
    command.get_help(click.Context(command))
    group = Group("root", commands=[command], context_settings={"help_option_names": ["-h", "--help"]})
    result = CliRunner().invoke(group, ["count", "-h"])
    assert result.exit_code == 0
    assert "Count the records." in result.output
