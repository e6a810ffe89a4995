"""Runs the `synod` command in this process."""

from click.testing import CliRunner

from synod.tools.cli._app import app


def run(*words, stdin=None, code=0):
    """Run the command, check its exit code, and return its result."""
    result = CliRunner().invoke(app, words, input=stdin, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result
