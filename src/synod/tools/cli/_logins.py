"""Keeps the addresses in the `client.toml` files of a cell's directory current when the members change."""

import re
import sys
from typing import Final

from synod.base import text_of
from synod.client._internal import split_chroot
from synod.runtime.durable import write_file
from synod.runtime.files import read_file
lazy from synod.certs import Bundle

from ._output import print_error

_CELL: Final = re.compile(r'^cell = "([^"]*)"\r?$', re.MULTILINE)


def update_logins(before: Bundle, after: Bundle) -> None:
    """Write the present addresses into each `client.toml` that names a machine which has left. Credentials stay as they are."""
    gone = {*before.clients.split(",")} - {*after.clients.split(",")}
    if not gone:
        return
    for path in (after.directory / user / after.login.name for user in after.users):
        try:
            text = text_of(read_file(path))
            if (line := _CELL.search(text)) is None:
                continue
            hosts, chroot = split_chroot(line[1])
            if not gone.isdisjoint(hosts.split(",")):
                write_file(path, f"{text[: line.start(1)]}{after.clients}{chroot}{text[line.end(1) :]}")
        except FileNotFoundError:
            continue  # it was moved to where its user works
        except (OSError, ValueError) as failure:
            why = getattr(failure, "strerror", failure)
            print_error(f"{path} still has the old addresses ({why}). Correct its `cell` line.")
    sys.stderr.write(
        f"the cell's addresses are now {after.clients}. The client.toml files in {after.directory} have them; correct "
        "`cell` in all other copies, and SYNOD_CELL.\n"
    )
