"""Makes this Python lack what macOS lacks. Child processes inherit it through `PYTHONPATH`.

That finds calls that do not exist there. It cannot show how that kernel behaves.
"""

import ctypes
import fcntl
import os
import socket
import time

LINUX_ONLY = {
    os: "fdatasync memfd_create O_DIRECT O_TMPFILE pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
    fcntl: "F_SETLEASE F_SETSIG",
}
F_FULLFSYNC = 51


def remove(names):
    for module, words in names.items():
        for name in words.split():
            vars(module).pop(name, None)


class Libc(ctypes.CDLL):
    def __getattr__(self, name):
        if name in ("memfd_create", "prctl", "syscall"):
            raise AttributeError(name)
        return super().__getattr__(name)


def with_full_sync(fd, command, *more, real=fcntl.fcntl):
    """`fcntl.fcntl` of macOS. Each full sync adds a byte to the file that `FULL_SYNCS` names."""
    if command != F_FULLFSYNC:
        return real(fd, command, *more)
    os.fsync(fd)
    with open(os.environ.get("FULL_SYNCS", os.devnull), "a") as record:  # noqa: PTH123 -- pathlib is not imported yet
        return record.write(".")


remove(LINUX_ONLY)
os.process_cpu_count = os.cpu_count  # on Linux it needs `sched_getaffinity`
ctypes.CDLL = Libc
fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, with_full_sync
