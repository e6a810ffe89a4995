"""The `synod` command.

May import every room, but only inside the command that needs it, so that each command starts quickly. Read `_app`
first; `_up` runs a local cell, `_command` a command under a lock or a claim, `_serve` a replica.
"""

from __future__ import annotations

import sys

from synod._parent import watch_parent

from ._output import clean_exit, report_errors
from ._serve import plain, serve

__all__ = ["main"]


def main() -> None:
    """Run the command that was typed."""
    watch_parent()
    with clean_exit():
        words = plain(sys.argv[1:])
        if words is not None:
            with report_errors():
                serve(*words)
        from ._app import main as any_command

        any_command()
