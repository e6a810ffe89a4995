"""Run replicas and instances as child processes.

`--join`, `synod up`, `synod demo` and `synod torment` start their processes with `ChildProcess`, and `synod run` starts its
instances with `start_group`. The mechanisms depend on the system:

    job                         `_posix`                 `_windows`
    --------------------------  -----------------------  ------------------------
    signal a child              kill                     a byte through a pipe
    end a child with a parent   a signal; see `_parent`  a job object
    end a child's descendants   a process group          the same job object
    pass a socket               a descriptor             `socket.share`
"""

lazy from ._child import ChildProcess, stop_all
lazy from ._native import (
    GroupLeader,
    close_channel,
    connect_reader,
    dump_stacks_on_sigquit,
    inherited_channel,
    inherited_socket,
    open_channel,
    parent_signaler,
    read_channel,
    receive_sockets,
    remember_terminal,
    require_unix_processes,
    send_sockets,
    start_group,
    wait_for_group,
    watch_parent,
    write_channel,
)
lazy from ._parent import dying_with_parent, parent_environment
lazy from ._reaper import fork_if_init

__all__ = [
    "ChildProcess",
    "GroupLeader",
    "close_channel",
    "connect_reader",
    "dump_stacks_on_sigquit",
    "dying_with_parent",
    "fork_if_init",
    "inherited_channel",
    "inherited_socket",
    "open_channel",
    "parent_environment",
    "parent_signaler",
    "read_channel",
    "receive_sockets",
    "remember_terminal",
    "require_unix_processes",
    "send_sockets",
    "start_group",
    "stop_all",
    "wait_for_group",
    "watch_parent",
    "write_channel",
]
