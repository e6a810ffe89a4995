"""The `synod` command.

`_app` has the table of subcommands, and imports only the one that is selected. A subcommand's options and its output are in the
module with its name (`_status`, `_up`, `_member`); `get`, `set`, `create`, `ls` and `rm` share `_znodes`. `state`, `jobs` and
`dashboard` have a folder each. The other modules serve several commands:

    declaring and printing      _options, _repeats, _output, _text, _json_keys
    reaching a cell             _connect (a client session), _survey (status), _operator (admin requests), _dashboard
    `--join`                    _join
    a replica's files           _data_dir, _logins

The engines are packages of their own, which neither parse nor print: `synod.tools.runner`, `guarded` and `backup`.

Commands must start quickly. A command that only talks to a cell must not import the code of a replica, so such imports are
lazy. `synod serve` does not even import click; see `_serve`.
"""

import sys

from synod.processes import watch_parent
from synod.runtime.journal import add_default_priorities

from ._output import clean_exit, durable_output, report_errors
from ._serve import plain, serve

__all__ = ["main"]


def main() -> None:
    """Run the command that was typed."""
    watch_parent()
    with clean_exit():
        add_default_priorities()
        words = plain(sys.argv[1:])
        if words is not None:
            with report_errors():
                serve(*words)
        from ._app import main as any_command

        with durable_output():
            any_command()
