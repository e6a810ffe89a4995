"""What differs between Linux, macOS and Windows, apart from child processes, which are in `synod.processes`.

Linux is the production platform. macOS and Windows are for development.

    job                        Linux                 macOS                     Windows
    -------------------------  --------------------  ------------------------  ------------------------
    flush a file to the drive  fdatasync, fsync      F_FULLFSYNC               fsync
    flush a directory          fsync                 F_FULLFSYNC               attempted
    keep a file private        mode 0600             mode 0600                 an access control list
    clock that counts suspend  CLOCK_BOOTTIME        CLOCK_MONOTONIC           time.monotonic
    notice a dead TCP peer     keepalive, timeout    keepalive                 keepalive
    owner of a TCP socket      sock_diag             unknown                   unknown
    a secret as a file         memfd_create          private temporary folder  private temporary folder

Where Windows needs another mechanism, `_posix` and `_windows` each have a function of the same name. The functions in this module
use a call if it exists, and otherwise do without. That lets the tests take the branches of macOS on Linux, by removing the calls.
Only cheap parts of the standard library are imported.
"""

import contextlib
import errno
import functools
import importlib
import os
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, Final
lazy import asyncio
lazy import tempfile
lazy import threading
lazy from concurrent.futures import Future
lazy from pathlib import Path

if sys.platform == "win32":
    from . import _windows as _native
else:
    from . import _posix as _native


def _module(name: str) -> Any:  # noqa: ANN401 -- the contents depend on the system
    """Import a module of the standard library, or return None if this system lacks it."""
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


# The type checker knows only the names of one system. Every use below is guarded at run time instead.
_os: Final[Any] = os
_time: Final[Any] = time
_fcntl: Final = _module("fcntl")

IS_POSIX: Final = _fcntl is not None
"""Whether the system has process groups, Unix signals, file locks and file modes. False on Windows."""

_IS_LINUX: Final = sys.platform == "linux"

HAS_SOCKET_OWNERS: Final = _IS_LINUX
"""Whether the system is meant to tell who owns a TCP socket; see `socket_owners`."""

HAS_FINE_TIMERS: Final = sys.platform != "win32"
"""Whether a wait can be as short as a millisecond. On Windows, it takes about 16 ms."""


def production_warning() -> str | None:
    """Return the warning for a machine that joins a cell, unless it runs Linux."""
    if _IS_LINUX:
        return None
    return "synod supports production only on Linux. On this system, join a cell only for development."


# -- clocks ---------------------------------------------------------------------------------------------------------------

_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


boot_time_ns: Final[Callable[[], int]] = (
    time.monotonic_ns if _BOOT_CLOCK is None else functools.partial(_time.clock_gettime_ns, _BOOT_CLOCK)
)
"""Returns the nanoseconds on a monotonic clock that keeps running while the machine is suspended."""


# -- files ----------------------------------------------------------------------------------------------------------------

open_file: Final = _native.open_file
read_at: Final = _native.read_at
write_at: Final = _native.write_at
sync_file: Final = _native.sync_file
sync_data: Final = _native.sync_data
sync_directory: Final = _native.sync_directory
rename: Final = _native.rename
delete_name: Final = _native.delete_name
lock_file: Final = _native.lock_file
lock_byte: Final = _native.lock_byte
unlock_byte: Final = _native.unlock_byte
set_mode: Final = _native.set_mode
why_no_folders: Final = _native.why_no_folders

_OPEN_FILES_MACOS: Final = 10_240
"""OPEN_MAX of macOS, which reports an unlimited hard limit but refuses to grant it."""


READ_ONLY_SYNC_ERRNOS: Final = (errno.EBADF,) if IS_POSIX else (errno.EBADF, errno.EACCES)
"""The errors of a system that refuses to sync a read-only descriptor. Windows reports EBADF, and Wine reports EACCES."""


def open_direct(fd: int) -> int:
    """Open a file again for writes that bypass the page cache; return -1 if that is not possible."""
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | _os.O_DIRECT)  # by descriptor: it may have been renamed
    except OSError, AttributeError:
        return -1


def drop_cached_pages(fd: int, offset: int, size: int) -> None:
    """Advise the kernel that a part of a file will not be read again soon."""
    with contextlib.suppress(OSError, AttributeError):
        _os.posix_fadvise(fd, offset, size, _os.POSIX_FADV_DONTNEED)


def is_only_descriptor(fd: int) -> bool:
    """Whether no other descriptor of this file is open in any process. False if the system cannot tell."""
    try:
        # The kernel grants a write lease only while there is no other open descriptor. When another process opens the
        # file, the kernel sends this one a signal. The default is SIGIO, which ends the process; SIGURG is ignored.
        _fcntl.fcntl(fd, _fcntl.F_SETSIG, signal.Signals["SIGURG"])
        _fcntl.fcntl(fd, _fcntl.F_SETLEASE, _fcntl.F_WRLCK)
        _fcntl.fcntl(fd, _fcntl.F_SETLEASE, _fcntl.F_UNLCK)
    except OSError, AttributeError:
        return False
    return True


def is_world_readable(status: os.stat_result) -> bool:
    """Whether the mode of a file lets every user read it. Windows reports that for every file, so it never counts there."""
    return IS_POSIX and bool(status.st_mode & 0o004)


@contextlib.contextmanager
def secret_as_file(text: str) -> Iterator[str]:
    """Yield the path of a private file with this text, for libraries that read only files. On Linux it stays in memory."""
    if (fd := _file_in_memory()) is not None:
        with open(fd, "w") as file:  # noqa: PTH123 -- it has no path yet
            file.write(text)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
        return
    with tempfile.TemporaryDirectory() as folder:  # with mode 0700
        path = Path(folder, "secret.pem")
        path.write_text(text)  # and close it: Windows cannot open a temporary file twice
        yield str(path)


def _file_in_memory() -> int | None:
    """Return the descriptor of a new file that `/proc/self/fd` names, or None if the system offers no such file."""
    if not os.path.isdir("/proc/self/fd"):  # noqa: PTH112 -- pathlib is slow to import
        return None
    try:
        return int(getattr(_os, "memfd_create", _memfd_create_of_libc)("secret"))
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM, errno.EACCES):  # a sandbox lacks the call, or forbids it
            return None
        raise


def _memfd_create_of_libc(name: str) -> int:
    """Stand in for `os.memfd_create`, which a Python that was built for an old glibc lacks, as that of conda-forge does."""
    create = _from_libc("memfd_create")
    if create is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    fd: int = create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        number = _module("ctypes").get_errno()
        raise OSError(number, os.strerror(number))
    return fd


def open_files_limit() -> int | None:
    """Return how many files this process may open, or None if there is no limit."""
    resource = _module("resource")
    if resource is None:
        return None
    limit: int = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return None if limit == resource.RLIM_INFINITY else limit


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files as far as the system allows."""
    resource = _module("resource")
    if resource is None:
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, max(soft, _OPEN_FILES_MACOS)):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return


def open_files_count() -> int:
    """Return how many files this process has open, or 0 if the system does not list them."""
    for folder in ("/proc/self/fd", "/dev/fd"):
        with contextlib.suppress(OSError):
            return len(os.listdir(folder))  # noqa: PTH208 -- pathlib is slow to import
    return 0


# -- users ----------------------------------------------------------------------------------------------------------------


def is_root() -> bool:
    """Whether this process runs as root."""
    return IS_POSIX and _os.geteuid() == 0


def user_ids() -> tuple[int, ...]:
    """Return the real, effective and saved user id of this process, or nothing on a system without that call."""
    return tuple(_os.getresuid()) if hasattr(_os, "getresuid") else ()


def set_owner(file: int | os.PathLike[str], user: int, group: int) -> None:
    """Change the owner of a file; -1 leaves an id unchanged. Only for POSIX systems."""
    _os.chown(file, user, group)


def find_user(name: str) -> Any:  # noqa: ANN401 -- Windows lacks the type
    """Return a user's entry in the password database, or None."""
    pwd = _module("pwd")
    try:
        return None if pwd is None else pwd.getpwnam(name)
    except KeyError:
        return None


def user_name() -> str:
    """Return the name of this process's user, or the user id if it has no name, as in many containers."""
    pwd = _module("pwd")
    if pwd is None:
        return os.environ.get("USERNAME", "")
    try:
        return str(pwd.getpwuid(_os.geteuid()).pw_name)
    except KeyError:
        return str(_os.geteuid())


def group_name() -> str | None:
    """Return the name of this process's group, or the group id if it has no name. Windows has neither."""
    if not IS_POSIX:
        return None
    try:
        return str(_module("grp").getgrgid(_os.getegid()).gr_name)
    except KeyError:
        return str(_os.getegid())


def belongs_to_another_user(status: os.stat_result) -> bool:
    """Whether a file has another owner than this process's user. Windows does not tell."""
    return IS_POSIX and status.st_uid != _os.geteuid()


def owns(status: os.stat_result) -> tuple[bool, bool]:
    """Return whether a file belongs to this process's user, and whether to one of its groups. Only for POSIX systems."""
    return status.st_uid == _os.geteuid(), status.st_gid in (_os.getegid(), *_os.getgroups())


# -- sockets --------------------------------------------------------------------------------------------------------------

reuse_address: Final = _native.reuse_address
shared_listener: Final = _native.shared_listener
can_accept: Final = _native.can_accept
server_loop: Final = _native.server_loop
in_dialing_order: Final = _native.in_dialing_order
is_port_taken: Final = _native.is_port_taken
error_text: Final = _native.error_text
REFUSAL_S: Final = _native.REFUSAL_S

_socket: Final[Any] = socket
_SIOCGIFADDR: Final = 0x8915  # from netdevice(7)


def unix_socket(kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a new Unix socket. Only for POSIX systems."""
    return socket.socket(_socket.AF_UNIX, kind)


def netlink_socket(protocol: int) -> socket.socket:
    """Return a non-blocking socket for requests to the kernel of Linux, or raise `OSError`."""
    if not hasattr(_socket, "AF_NETLINK"):
        raise OSError(errno.EAFNOSUPPORT, "this system has no netlink")
    kernel = socket.socket(_socket.AF_NETLINK, socket.SOCK_DGRAM, protocol)
    kernel.setblocking(False)
    return kernel


def unix_address(name: str) -> str | None:
    """Return an abstract address on Linux, a path in the user's temporary directory on macOS, and None on Windows."""
    if _IS_LINUX:
        return f"\0{name}"
    return f"{tempfile.gettempdir()}/{name}" if IS_POSIX else None


def peer_ids(connection: socket.socket) -> tuple[int | None, int | None]:
    """Return the process id and user id of a Unix socket's other side, or None where file permissions protect it."""
    if not _IS_LINUX:
        return None, None
    pid, uid, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, _socket.SO_PEERCRED, 12))
    return pid, uid


def interface_address(interface: str) -> str:
    """Return the IPv4 address of a network interface, or raise `OSError`."""
    if not _IS_LINUX:
        raise OSError(errno.ENOTSUP, "only Linux tells the address of an interface")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        request = os.fsencode(interface).ljust(40, b"\0")
        return socket.inet_ntoa(_fcntl.ioctl(probe, _SIOCGIFADDR, request)[20:24])


def tcp_info(transport: asyncio.BaseTransport, size: int) -> bytes | None:
    """Return the start of Linux's `struct tcp_info` for a connection, or None unless the kernel fills it in."""
    sock: socket.socket | None = transport.get_extra_info("socket")
    if _IS_LINUX and sock is not None:
        with contextlib.suppress(OSError, ValueError):  # it is closed, or does not use TCP
            info = sock.getsockopt(socket.IPPROTO_TCP, _socket.TCP_INFO, size)
            # QEMU returns only four bytes. A sandbox may return zeros, but the first byte is the state, and no state is 0.
            if len(info) == size and info[0] != 0:
                return info
    return None


def detect_dead_peer(sock: socket.socket, *, idle_s: int, interval_s: int, timeout_ms: int, probes: int = 0) -> None:
    """Have the kernel close a TCP connection whose peer has stopped responding. Options that it refuses are left out.

    Args:
        sock: a connected socket.
        idle_s: silence before the first keepalive probe.
        interval_s: time between two probes.
        timeout_ms: longest time for which data or a probe may stay unacknowledged, or 0 for the system's default. Only
            Linux has this limit.
        probes: how many probes in a row may stay unanswered, at most 127, or 0 for the system's default.
    """
    # A sandbox may lack any of the options, and some systems refuse all once the peer has reset the connection.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # its name on macOS
    options = {idle: idle_s, "TCP_KEEPINTVL": interval_s, "TCP_USER_TIMEOUT": timeout_ms}
    if probes:
        options["TCP_KEEPCNT"] = probes
    for name, value in options.items():
        if hasattr(socket, name):
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def discard_unsent(transport: asyncio.BaseTransport) -> None:
    """Make the closing of a connection drop its unacknowledged data, which the kernel would resend for minutes."""
    if not transport.is_closing() and (sock := transport.get_extra_info("socket")) is not None:
        with contextlib.suppress(OSError):  # some systems refuse options once the peer has reset the connection
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("hh" if os.name == "nt" else "ii", 1, 0))


def unacknowledged_bytes(fd: int) -> int:
    """Return how many bytes in a socket's send buffer the peer has not acknowledged, or 0 if the system cannot tell."""
    try:
        return int.from_bytes(_fcntl.ioctl(fd, _module("termios").TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError, ValueError, AttributeError:
        return 0


# -- the user's screen ----------------------------------------------------------------------------------------------------

command_line: Final = _native.command_line
typed_path: Final = _native.typed_path
prepare_output: Final = _native.prepare_output
unbuffered_writer: Final = _native.unbuffered_writer


def write_without_blocking(descriptor: int, data: bytes) -> int | None:
    """Write what a descriptor accepts at once, and return the number of bytes, without making the descriptor non-blocking.

    Return None if the kernel makes no such promise, as for terminals and most file systems, and on other systems than Linux.
    """
    if not _IS_LINUX or not hasattr(_os, "RWF_NOWAIT"):
        return None
    try:
        return int(_os.pwritev(descriptor, [data], -1, _os.RWF_NOWAIT))
    except BlockingIOError:
        return 0
    except OSError, NotImplementedError:
        return None


def has_desktop() -> bool:
    """Whether a graphical program can start."""
    return sys.platform in ("darwin", "win32") or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY")))


# -- processes and signals ------------------------------------------------------------------------------------------------

SIGHUP: Final = _native.SIGHUP
SIGQUIT: Final = _native.SIGQUIT
SIGKILL: Final = _native.SIGKILL
interruptibly: Final = _native.interruptibly
signal_main_thread: Final = _native.signal_main_thread
waking_up: Final = _native.waking_up

_PR_SET_PDEATHSIG: Final = 1
_MFD_CLOEXEC: Final = 1


def signals(*names: str) -> list[signal.Signals]:
    """Return the signals with these names, such as "SIGHUP", leaving out those that this system lacks."""
    return [getattr(signal, name) for name in names if hasattr(signal, name)]


def add_signal_handler(loop: asyncio.AbstractEventLoop, number: int, handle: Callable[[], object]) -> None:
    """Call a function on an event loop when a signal arrives. Must be called in the main thread."""
    try:
        loop.add_signal_handler(number, handle)
    except NotImplementedError:  # the event loops of Windows

        def relay(*_: object) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(handle)

        signal.signal(number, relay)
        # Python wakes the loop through the same socket as `relay`. One byte is enough, so a busy socket needs no traceback.
        signal.set_wakeup_fd(signal.set_wakeup_fd(-1), warn_on_full_buffer=False)


def remove_signal_handler(loop: asyncio.AbstractEventLoop, number: int) -> None:
    """Undo `add_signal_handler`, and restore Python's default handling of the signal."""
    try:
        loop.remove_signal_handler(number)
    except NotImplementedError:  # the event loops of Windows
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


def result_of[T](future: Future[T]) -> T:
    """Wait for the result of another thread, so that Ctrl-C can interrupt."""

    def wait(timeout: float | None) -> bool:
        with contextlib.suppress(TimeoutError):
            future.exception(timeout)
        return future.done()

    interruptibly(wait)
    return future.result()


def join_thread(thread: threading.Thread) -> None:
    """Wait for the end of a thread, so that Ctrl-C can interrupt."""

    def wait(timeout: float | None) -> bool:
        thread.join(timeout)
        return not thread.is_alive()

    interruptibly(wait)


def claim_name(name: str) -> Callable[[], None] | None:
    """Claim a name on this machine until the returned function is called or the process ends.

    Returns:
        None if another process has the name.

    Raises:
        OSError: this system cannot tell.
    """
    if IS_POSIX and _os.uname().sysname == "Linux":
        claim = unix_socket(socket.SOCK_DGRAM)
        try:
            claim.bind(f"\0{name}")  # an abstract address, which needs no writable directory
        except OSError as error:
            claim.close()
            if error.errno == errno.EADDRINUSE:
                return None
            raise
        return claim.close
    fd = os.open(Path(tempfile.gettempdir(), f"{name}.lock"), os.O_CREAT | os.O_RDWR, 0o600)
    try:
        lock_file(fd, shared=False)
    except BlockingIOError, PermissionError:
        os.close(fd)
        return None
    return lambda: os.close(fd)


def open_file_of_account(name: str) -> int:
    """Open or create a file in the temporary directory that the processes of this account share, and return its descriptor.

    Raises:
        OSError: the file cannot be created, or another account has put it there.
    """
    path = Path(tempfile.gettempdir(), f"{name}-{user_name()}")
    fd = os.open(path, os.O_CREAT | os.O_RDWR | getattr(os, "O_NOFOLLOW", 0), 0o600)
    if IS_POSIX and not owns(os.fstat(fd))[0]:
        os.close(fd)
        raise PermissionError(f"{path} belongs to another account")
    return fd


def yield_processor() -> None:
    """Let another thread or process run, where the system has a call for that and allows it."""
    with contextlib.suppress(OSError, AttributeError):
        _os.sched_yield()


def lower_priority() -> None:
    """Let other processes have the processor first, unless a sandbox forbids that. Only for POSIX systems."""
    with contextlib.suppress(OSError):
        _os.nice(5)


def return_free_memory() -> None:
    """Have glibc return freed memory to the system. By itself, it returns only what is at the end of its heap."""
    malloc_trim = _from_libc("malloc_trim")
    if malloc_trim is not None:
        malloc_trim(0)


def gc_untracker() -> Callable[[object], None] | None:
    """Return a function that hides an object from the cycle collector, or None. The collector must be tracking the object."""
    ctypes = _module("ctypes")
    if not hasattr(getattr(ctypes, "pythonapi", None), "PyObject_GC_UnTrack"):
        return None
    prototype = ctypes.PYFUNCTYPE(None, ctypes.py_object)
    untrack: Callable[[object], None] = prototype(("PyObject_GC_UnTrack", ctypes.pythonapi))
    return untrack


def _from_libc(name: str) -> Any:  # noqa: ANN401 -- a C function
    ctypes = _module("ctypes")
    return getattr(ctypes.CDLL(None, use_errno=True), name, None) if ctypes and IS_POSIX else None


def parent_death_signal() -> Callable[[int], object] | None:
    """Return a function with which a process asks for a signal at the end of its parent, or None; see prctl(2)."""
    prctl = _from_libc("prctl")
    return None if prctl is None else lambda number: prctl(_PR_SET_PDEATHSIG, number)


def stop_signal(pid: int, *, consume: bool = True) -> int | None:
    """Return the signal that has stopped a child process, or None if the child is not stopped. Never collects an exit code.

    Args:
        pid: the child.
        consume: report each stop only once.

    Raises:
        ChildProcessError: the child has ended (not on every system).
    """
    options = _os.WSTOPPED | _os.WNOHANG | (0 if consume else _os.WNOWAIT)
    result = _os.waitid(_os.P_PID, pid, options)
    return None if result is None else int(result.si_status)
