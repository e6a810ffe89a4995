"""Makes this Python lack what macOS or Windows lacks, as `PRETEND` says. Child processes inherit it through `PYTHONPATH`.

That finds calls that do not exist there. It cannot show how those kernels behave.
"""

import asyncio
import ctypes
import fcntl
import os
import signal
import socket
import sys
import time

LINUX_ONLY = {
    os: "fdatasync memfd_create O_DIRECT O_TMPFILE pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity waitid",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
    fcntl: "F_SETLEASE F_SETSIG",
}
POSIX_ONLY = {
    os: "chown EX_SOFTWARE fchmod fchown fork getegid geteuid getgid getgroups getuid killpg O_CLOEXEC O_DIRECTORY pread "
    "pwrite register_at_fork sched_yield statvfs uname",
    signal: "pthread_kill setitimer SIGALRM SIGCHLD SIGHUP SIGKILL SIGQUIT SIGTSTP SIGUSR1 SIGUSR2",
    time: "clock_gettime clock_gettime_ns CLOCK_MONOTONIC",
}
F_FULLFSYNC = 51


def remove(names):
    for module, words in names.items():
        for name in words.split():
            vars(module).pop(name, None)


class Libc(ctypes.CDLL):
    def __getattr__(self, name):
        if name in ("prctl", "syscall"):
            raise AttributeError(name)
        return super().__getattr__(name)


def with_full_sync(fd, command, *more, real=fcntl.fcntl):
    """`fcntl.fcntl` of macOS. Each full sync adds a byte to the file that `FULL_SYNCS` names."""
    if command != F_FULLFSYNC:
        return real(fd, command, *more)
    os.fsync(fd)
    with open(os.environ.get("FULL_SYNCS", os.devnull), "a") as record:  # noqa: PTH123 -- pathlib is not imported yet
        return record.write(".")


def not_implemented(*_):
    raise NotImplementedError


remove(LINUX_ONLY)
if hasattr(os, "process_cpu_count"):  # since Python 3.13; on Linux it needs `sched_getaffinity`
    os.process_cpu_count = os.cpu_count
ctypes.CDLL = Libc
if os.environ["PRETEND"] == "macos":
    fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, with_full_sync
else:
    remove(POSIX_ONLY)
    sys.modules.update(dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios", "uvloop")))
    asyncio.SelectorEventLoop.add_signal_handler = asyncio.SelectorEventLoop.remove_signal_handler = not_implemented
