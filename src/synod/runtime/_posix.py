"""The side of `platform` for Linux and macOS. `_windows` has the same names."""

import errno
import fcntl
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final
lazy import asyncio
lazy import shlex

assert sys.platform != "win32"

SIGHUP: Final = signal.SIGHUP
SIGQUIT: Final = signal.SIGQUIT
SIGKILL: Final = signal.SIGKILL

_FULL_SYNC: Final = getattr(fcntl, "F_FULLFSYNC", None)
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)


def open_file(path: str | os.PathLike[str], flags: int) -> int:
    """Open a binary file that may be renamed or deleted while it is open. Only its owner can read a new one."""
    return os.open(path, flags, 0o600)


def read_at(fd: int, size: int, offset: int) -> bytes:
    """Read at an offset. Do not rely on the descriptor's position afterward."""
    return os.pread(fd, size, offset)


def write_at(fd: int, data: bytes | bytearray | memoryview, offset: int) -> int:
    """Write at an offset, and return the number of bytes written. Do not rely on the descriptor's position afterward."""
    return os.pwrite(fd, data, offset)


def sync_file(fd: int) -> None:
    """Flush a file or directory to the drive, with its metadata. On macOS, plain fsync stops at the drive's cache."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # after an I/O error, a second attempt could report a false success
                raise
        else:
            return
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Flush the contents of a file to the drive, without metadata that is not needed to read them."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync_file(fd)


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Flush the names in a directory to the drive."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def rename(old: str | os.PathLike[str], new: str | os.PathLike[str]) -> None:
    """Rename a file or directory. An existing file is replaced atomically."""
    os.replace(old, new)  # noqa: PTH105 -- pathlib is slow to import


def delete_name(path: str) -> int | None:
    """Delete a file. Return a writable descriptor that keeps its blocks until it is closed, if the system allows that."""
    fd = os.open(path, os.O_RDWR)
    try:
        os.unlink(path)  # noqa: PTH108 -- pathlib is slow to import
    except OSError:
        os.close(fd)
        raise
    return fd


def lock_file(fd: int, *, shared: bool) -> None:
    """Lock a file until it is closed, without waiting.

    Raises:
        BlockingIOError: another process holds the lock.
    """
    fcntl.flock(fd, fcntl.LOCK_NB | (fcntl.LOCK_SH if shared else fcntl.LOCK_EX))


def lock_byte(fd: int, offset: int) -> None:
    """Lock one byte of a file for this process, without waiting. Closing any descriptor of the file unlocks it.

    Raises:
        BlockingIOError: another process holds the lock.
    """
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
    except PermissionError as error:  # POSIX allows either error
        raise BlockingIOError(errno.EAGAIN, error.strerror) from error


def unlock_byte(fd: int, offset: int) -> None:
    """Undo `lock_byte`."""
    fcntl.lockf(fd, fcntl.LOCK_UN, 1, offset)


def why_no_folders(_names: Iterable[str]) -> str | None:
    """Return why these names cannot each have a folder even with their punctuation escaped, or None."""
    return None


def set_mode(fd: int, mode: int) -> None:
    """Set the permissions of a file."""
    os.fchmod(fd, mode)


def reuse_address(sock: socket.socket) -> None:
    """Let a socket bind a port whose former connections are still closing."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def shared_listener(sock: socket.socket) -> socket.socket:
    """Take over a listening socket, and return one from which several processes can accept without blocking."""
    return sock


def can_accept(listeners: Iterable[int]) -> bool:
    """Return whether a connection waits at one of these listening sockets."""
    poll = select.poll()
    for fd in listeners:
        poll.register(fd, select.POLLIN)
    return any(events == select.POLLIN for _, events in poll.poll(0))


REFUSAL_S: Final = 0.0
"""How long this system waits before it reports that nothing listens on a port."""


def in_dialing_order(addresses: list[str]) -> list[str]:
    """Return the IP addresses of one host in the order in which to try them."""
    return addresses


def is_port_taken(error: OSError) -> bool:
    """Whether `bind` has failed because the port belongs to something else."""
    return error.errno == errno.EADDRINUSE


def error_text(error: OSError) -> str:
    """Return the system's words for a socket's error, without what a library has added."""
    return os.strerror(error.errno) if error.errno else str(error)


def server_loop() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return the factory of the event loop that a server needs, or None if any loop will do."""
    return None


_WAKE_S: Final = 1.0


def interruptibly(wait: Callable[[float | None], bool], timeout: float | None = None) -> bool:
    """Wait so that Ctrl-C can interrupt. Like `Event.wait`, the function returns False after its timeout.

    The kernel may give a signal to any thread, but only the main thread runs Python's handler. So that thread wakes up regularly.
    """
    while timeout is None or timeout > _WAKE_S:
        if wait(_WAKE_S):
            return True
        if timeout is not None:
            timeout -= _WAKE_S
        if threading.current_thread() is not threading.main_thread():
            break
    return wait(timeout)


def signal_main_thread(number: int) -> None:
    """Send a signal to this process's main thread."""
    signal.pthread_kill(threading.main_thread().ident or 0, number)


@contextmanager
def waking_up(interval_s: float) -> Iterator[None]:
    """Interrupt the blocking calls of the body again and again; Python runs pending handlers, and repeats the call.

    A signal that arrives just before a call blocks does not interrupt it, so its handler would wait for the call's end.
    """
    handler = signal.signal(signal.SIGALRM, lambda *_: None)
    timer = signal.setitimer(signal.ITIMER_REAL, interval_s, interval_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, *timer)
        signal.signal(signal.SIGALRM, handler)


def command_line(*words: str) -> str:
    """Quote words so that the user can paste them into a shell."""
    return shlex.join(words)


def typed_path(text: str) -> str:
    """Return the path that a command's argument means. Here, the shell has expanded it."""
    return text


def prepare_output() -> None:
    """Let the terminal interpret color codes, which needs nothing here."""


def unbuffered_writer(fd: int) -> Callable[[bytes], int]:
    """Return a function that writes to a standard stream, and returns the number of bytes written."""
    return lambda data: os.write(fd, data)
