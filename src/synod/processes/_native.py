"""Chooses the mechanisms of this system."""

import sys
from typing import Final

from synod.base import UserError
from synod.runtime.platform import IS_POSIX

if sys.platform == "win32":
    from . import _windows as _native
else:
    from . import _posix as _native

type GroupLeader = _native.GroupLeader
close_channel: Final = _native.close_channel
connect_reader: Final = _native.connect_reader
dump_stacks_on_sigquit: Final = _native.dump_stacks_on_sigquit
inherited_channel: Final = _native.inherited_channel
inherited_socket: Final = _native.inherited_socket
open_channel: Final = _native.open_channel
parent_signaler: Final = _native.parent_signaler
read_channel: Final = _native.read_channel
receive_sockets: Final = _native.receive_sockets
remember_terminal: Final = _native.remember_terminal
send_sockets: Final = _native.send_sockets
start_child: Final = _native.start_child
start_group: Final = _native.start_group
wait_for_group: Final = _native.wait_for_group
wait_readable: Final = _native.wait_readable
watch_parent: Final = _native.watch_parent
write_channel: Final = _native.write_channel


def require_unix_processes(what: str) -> None:
    """Raise `UserError` on a system that cannot send signals to arbitrary programs."""
    if not IS_POSIX:
        raise UserError(f"{what} needs Linux or macOS. On Windows, use WSL.")
