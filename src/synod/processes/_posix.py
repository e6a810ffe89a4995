"""How children are started and reached on Linux and macOS. `_windows` has the same names."""

import contextlib
import faulthandler
import os
import selectors
import signal
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO
lazy import asyncio
lazy import subprocess
lazy import termios

from ._parent import dying_with_parent, parent_environment
from ._parent import watch_parent as watch_parent

assert sys.platform != "win32"

type GroupLeader = asyncio.subprocess.Process


# -- in the parent --------------------------------------------------------------------------------------------------------


def start_child(
    command: Sequence[str | Path],
    environment: Mapping[str, str],
    *,
    stdout: int | IO[bytes],
    stderr: int | IO[bytes],
    orphan_signal: int,
    prepare: Callable[[], None] | None,
) -> subprocess.Popen[bytes]:
    """Start the process of a `ChildProcess`."""
    exit_with_parent = dying_with_parent(orphan_signal)

    def before_exec() -> None:
        exit_with_parent()
        if prepare is not None:
            prepare()

    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        stderr=stderr,
        bufsize=0,  # `wait_readable` asks the pipe, so no line may be hidden in a buffer
        env={**environment, **parent_environment()},
        start_new_session=True,
        preexec_fn=before_exec,
    )


def wait_readable(pipe: int, timeout: float) -> bool:
    """Return whether a pipe gets data, or ends, in time."""
    with selectors.DefaultSelector() as selector:
        selector.register(pipe, selectors.EVENT_READ)
        return bool(selector.select(timeout))


async def start_group(
    command: Sequence[str], environment: Mapping[str, str], directory: Path | None, descriptors: Sequence[int]
) -> GroupLeader:
    """Start a child that leads a group of processes, and inherits the terminal and these sockets and channels."""
    return await asyncio.create_subprocess_exec(
        *command,
        cwd=directory,
        pass_fds=descriptors,
        # Ctrl-C then reaches only this process, which ends the others in order. A mere process group would do that
        # too, but job control would stop the child as soon as a debugger in it used the terminal.
        start_new_session=True,
        preexec_fn=dying_with_parent(),
        env={**environment, **parent_environment()},
    )


async def wait_for_group(leader: GroupLeader) -> int:
    """Wait for the end of a child, kill all that is left of its group, and return the child's exit code."""
    code = await leader.wait()
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader.pid, signal.SIGKILL)
    await asyncio.to_thread(_reap, leader.pid)
    return code


def _reap(group: int) -> None:
    """Wait for the killed processes of a group that this process has adopted, as the first one of a container does."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.waitpid(-group, 0)


def remember_terminal() -> Callable[[], None]:
    """Return a function that restores the terminal's present modes, such as echo and line editing."""
    try:
        modes = termios.tcgetattr(0)
    except termios.error:  # standard input is not a terminal
        return lambda: None

    def restore() -> None:
        with contextlib.suppress(termios.error, OSError):
            if os.tcgetpgrp(0) == os.getpgrp():
                termios.tcsetattr(0, termios.TCSANOW, modes)

    return restore


# -- in the child ---------------------------------------------------------------------------------------------------------


def inherited_socket(number: int) -> socket.socket:
    """Take the socket that has this descriptor in the parent. This process's own children do not inherit it."""
    sock = socket.socket(fileno=number)
    sock.set_inheritable(False)
    return sock


def inherited_channel(number: int) -> int:
    """Take a channel in the same way, and return its non-blocking descriptor."""
    os.set_inheritable(number, False)
    os.set_blocking(number, False)
    return number


def dump_stacks_on_sigquit() -> None:
    """Print the stack of every thread after SIGQUIT, even if C code holds the interpreter lock."""
    faulthandler.register(signal.SIGQUIT, all_threads=True)


def parent_signaler() -> Callable[[int], None] | None:
    """Return a function that signals the present parent while it lives, or None if that is impossible."""
    parent = os.getppid()

    def send(number: int) -> None:
        if os.getppid() == parent:  # an orphan has another parent
            with contextlib.suppress(ProcessLookupError):
                os.kill(parent, number)

    return send


# -- between them ---------------------------------------------------------------------------------------------------------


def open_channel() -> tuple[int, int]:
    """Return the descriptors of a new channel: a non-blocking one to read, and one that a child inherits to write."""
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    return reading, writing


def read_channel(channel: int, size: int) -> bytes:
    """Read what has arrived, or raise `BlockingIOError`. An empty result means that the other side has closed."""
    return os.read(channel, size)


def write_channel(channel: int, message: bytes) -> None:
    """Write a short message atomically, or raise `BlockingIOError`."""
    os.write(channel, message)


def close_channel(channel: int) -> None:
    """Close one end of a channel."""
    os.close(channel)


async def connect_reader(sock: socket.socket, protocol: asyncio.Protocol) -> asyncio.BaseTransport:
    """Let a protocol read from one end of a socket pair."""
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sock)
    return transport


def send_sockets(pipe: socket.socket, sockets: Sequence[socket.socket], _pid: int) -> None:
    """Send copies of sockets to the process at the other end of a socket pair, or raise `OSError`."""
    socket.send_fds(pipe, [b"."], [sock.fileno() for sock in sockets])


def receive_sockets(pipe: socket.socket, count_max: int) -> list[socket.socket]:
    """Receive the sockets of one `send_sockets` from a readable socket, or raise `OSError`."""
    _, numbers, _, _ = socket.recv_fds(pipe, 1, count_max)
    return [inherited_socket(number) for number in numbers]
