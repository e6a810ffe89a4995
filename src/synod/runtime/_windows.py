"""The side of `platform` for Windows. `_posix` says what each function does, and this module says why it differs."""

import contextlib
import ctypes
import errno
import functools
import io
import math
import msvcrt
import os
import re
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable
from ctypes import byref, create_string_buffer, sizeof
from ctypes.wintypes import DWORD, LPVOID
from typing import TYPE_CHECKING, Any, Final

from . import kernel32

if TYPE_CHECKING:
    import asyncio

assert sys.platform == "win32"

# Windows lacks these signals, so only `synod.processes` can send them, to a child. `os.kill` kills with any of them.
SIGHUP: Final = signal.SIGABRT  # one of the few numbers for which Python accepts a handler
SIGQUIT: Final = 3
SIGKILL: Final = 9

_GENERIC_READ: Final = 0x8000_0000
_GENERIC_WRITE: Final = 0x4000_0000
_SHARE_READ_WRITE_DELETE: Final = 7
_ALSO_DIRECTORIES: Final = 0x0200_0000
_DISPOSITIONS: Final = {os.O_CREAT | os.O_EXCL: 1, os.O_CREAT | os.O_TRUNC: 2, 0: 3, os.O_CREAT: 4}
_LOCK_WITHOUT_WAITING: Final = 1
_LOCK_EXCLUSIVELY: Final = 2
_ERROR_LOCK_VIOLATION: Final = 33
_ERROR_HANDLE_EOF: Final = 38
_WAIT_TIMEOUT: Final = 0x102
_ESCAPE_SEQUENCES: Final = 4

_PRIVATE: Final = "D:P(A;;FA;;;OW)(A;;FA;;;SY)(A;;FA;;;BA)"
"""Access for the owner, the system and the administrators. Nothing is inherited from the directory."""

_LOCKED_BYTE: Final = 1 << 30
"""Far beyond the contents of a lock file, because no other process can read a locked byte."""

_IN_USE_S: Final = 2.0
"""How long another program, such as a virus scanner, may keep a file from being renamed or deleted."""

_POLL_S: Final = 0.05
_ACCEPT_WAIT_MS: Final = 10


@functools.cache
def _private_access() -> kernel32.SecurityAttributes:
    descriptor = LPVOID()
    kernel32.ParseSecurityDescriptor(_PRIVATE, 1, byref(descriptor), None)
    return kernel32.SecurityAttributes(sizeof(kernel32.SecurityAttributes), descriptor, False)


def open_file(path: str | os.PathLike[str], flags: int) -> int:
    """`os.open` would change newlines, ignore the mode, and prevent renaming."""
    access = _GENERIC_READ | _GENERIC_WRITE if flags & (os.O_RDWR | os.O_WRONLY) else _GENERIC_READ
    disposition = _DISPOSITIONS[flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC)]
    name, private = os.fspath(path), byref(_private_access())
    try:
        handle = kernel32.CreateFile(
            name, access, _SHARE_READ_WRITE_DELETE, private, disposition, _ALSO_DIRECTORIES, None
        )
    except OSError as error:
        error.filename = name
        raise
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT | (flags & os.O_APPEND))


def read_at(fd: int, size: int, offset: int) -> bytes:
    """There is no `os.pread`, and another thread could come between a seek and a read."""
    buffer, count = create_string_buffer(size), DWORD()
    try:
        kernel32.ReadFile(
            msvcrt.get_osfhandle(fd), buffer, size, byref(count), byref(kernel32.Overlapped(offset=offset))
        )
    except OSError as error:
        if error.winerror != _ERROR_HANDLE_EOF:
            raise
    return buffer.raw[: count.value]


def write_at(fd: int, data: bytes | bytearray | memoryview, offset: int) -> int:
    """There is no `os.pwrite`."""
    count, position = DWORD(), kernel32.Overlapped(offset=offset)
    kernel32.WriteFile(msvcrt.get_osfhandle(fd), bytes(data), len(data), byref(count), byref(position))
    return count.value


sync_file: Final = os.fsync
sync_data: Final = os.fsync


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Only try: this needs write access, which a user may lack for a parent, and not every file system supports it."""
    with contextlib.suppress(OSError):
        fd = open_file(path, os.O_RDWR)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def rename(old: str | os.PathLike[str], new: str | os.PathLike[str]) -> None:
    """Windows refuses while another program reads either file."""
    _retry_while_in_use(functools.partial(os.replace, old, new))


def delete_name(path: str) -> int | None:
    """Keep no descriptor, because some file systems would keep the name too."""
    _retry_while_in_use(functools.partial(os.unlink, path))
    return None


def _retry_while_in_use(change: Callable[[], None]) -> None:
    deadline = time.monotonic() + _IN_USE_S
    while time.monotonic() < deadline:
        with contextlib.suppress(PermissionError):
            change()
            return
        time.sleep(_POLL_S)
    change()


def lock_file(fd: int, *, shared: bool) -> None:
    """Windows locks ranges of bytes. `msvcrt.locking` has no shared lock."""
    flags = _LOCK_WITHOUT_WAITING | (0 if shared else _LOCK_EXCLUSIVELY)
    try:
        kernel32.LockFileEx(msvcrt.get_osfhandle(fd), flags, 0, 1, 0, byref(kernel32.Overlapped(offset=_LOCKED_BYTE)))
    except OSError as error:
        if error.winerror == _ERROR_LOCK_VIOLATION:
            raise BlockingIOError(errno.EAGAIN, error.strerror) from error
        raise


def lock_byte(fd: int, offset: int) -> None:
    """`msvcrt.locking` starts at the file's position."""
    os.lseek(fd, offset, os.SEEK_SET)
    try:
        msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
    except PermissionError as error:
        raise BlockingIOError(errno.EAGAIN, error.strerror) from error


def unlock_byte(fd: int, offset: int) -> None:
    """Undo `lock_byte`."""
    os.lseek(fd, offset, os.SEEK_SET)
    msvcrt.locking(fd, msvcrt.LK_UNLCK, 1)


def why_no_folders(names: Iterable[str]) -> str | None:
    """Windows reserves the names of devices, and ignores case."""
    seen: dict[bytes, str] = {}
    for name in names:
        if re.fullmatch("con|prn|aux|nul|com[1-9]|lpt[1-9]", name.lower()):
            return f"Windows reserves the name {name!r}"
        if (other := seen.setdefault(name.encode().lower(), name)) != name:  # letters beyond ASCII are escaped
            return f"Windows does not distinguish {other!r} from {name!r}"
    return None


def set_mode(fd: int, mode: int) -> None:
    """Windows has no modes, so a file from `open_file` stays private."""


def reuse_address(sock: socket.socket) -> None:
    """Windows always allows that. SO_REUSEADDR would also take a port on which another process listens."""


class _SharedListener(socket.socket):
    """If two processes accept one connection at once, Windows blocks the loser, even on a non-blocking socket."""

    def listen(self, _backlog: int = 0, /) -> None:
        """Do nothing: it listens already, and a copy in another process may refuse the call."""

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection, unless another process is doing so."""
        with contextlib.ExitStack() as stack:
            mutex = kernel32.CreateMutex(None, False, f"synod-accept-{self.getsockname()[1]}")
            stack.callback(kernel32.CloseHandle, mutex)
            if kernel32.WaitForSingleObject(mutex, _ACCEPT_WAIT_MS) == _WAIT_TIMEOUT:
                raise BlockingIOError
            stack.callback(kernel32.ReleaseMutex, mutex)
            return super().accept()


def shared_listener(sock: socket.socket) -> socket.socket:
    """See `_SharedListener`."""
    return _SharedListener(sock.family, sock.type, sock.proto, sock.detach())


def can_accept(listeners: Iterable[int]) -> bool:
    """There is no `select.poll`."""
    return any(select.select([fd], [], [], 0)[0] for fd in listeners)


REFUSAL_S: Final = 2.0
"""Windows repeats a refused attempt, even on loopback."""


def in_dialing_order(addresses: list[str]) -> list[str]:
    """`localhost` gives ::1 first, but a local cell listens on 127.0.0.1, and a refusal is slow."""
    return sorted(addresses, key=lambda address: address == "::1")


def is_port_taken(error: OSError) -> bool:
    """Hyper-V and WSL reserve ranges of ports. No port needs privileges."""
    return error.errno == errno.EADDRINUSE or isinstance(error, PermissionError)


def error_text(error: OSError) -> str:
    """`os.strerror` does not know the errors of sockets."""
    number = error.winerror or error.errno
    return ctypes.FormatError(number).rstrip(".") if number else str(error)


def server_loop() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """See `_windows_loop`."""
    from ._windows_loop import ServerLoop

    return ServerLoop


def interruptibly(wait: Callable[[float | None], bool], timeout: float | None = None) -> bool:
    """Ctrl-C does not end a wait for a lock, so Python runs its handler between short waits."""
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    while not wait(min(_POLL_S, max(0.0, deadline - time.monotonic()))):
        if time.monotonic() >= deadline:
            return False
    return True


signal_main_thread: Final = signal.raise_signal


def waking_up(_interval_s: float) -> contextlib.AbstractContextManager[None]:
    """No signal interrupts a blocking call on Windows."""
    return contextlib.nullcontext()


def command_line(*words: str) -> str:
    """`cmd` would take single quotes as a part of a path. Both it and PowerShell know double quotes."""
    return " ".join(word if re.fullmatch(r"[\w./\\:-]+", word) else f'"{word}"' for word in words)


def typed_path(text: str) -> str:
    """PowerShell expands `~` only for its own commands."""
    return os.path.expanduser(text) if text[:2] in ("~", "~/", "~\\") else text  # noqa: PTH111 -- pathlib is slow to import


def prepare_output() -> None:
    """Let older consoles interpret color codes, which they would otherwise show."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            with contextlib.suppress(OSError):  # it is not a console
                console, mode = msvcrt.get_osfhandle(stream.fileno()), DWORD()
                kernel32.GetConsoleMode(console, byref(mode))
                kernel32.SetConsoleMode(console, mode.value | _ESCAPE_SEQUENCES)


def unbuffered_writer(fd: int) -> Callable[[bytes], int]:
    """A console would read the bytes of `os.write` in its code page. Python's own file for it converts them from UTF-8."""
    return open(fd, "wb", buffering=0, closefd=False).write
