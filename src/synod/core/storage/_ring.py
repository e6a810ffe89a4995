"""Durable writes without a thread, using Linux's io_uring and direct I/O.

One non-blocking system call submits a write that bypasses the page cache. The ring's descriptor becomes readable when
the bytes are on disk and the device has flushed its cache (`RWF_DSYNC`). This gives the same guarantee as pwrite and
fdatasync in less time. A thread costs three waits for the interpreter lock and two
wakeups per write, and the page cache costs a copy and a scan for dirty pages.

Only one write is in flight at a time. So there is only one completion to read, and the system calls provide all the
memory ordering that is needed. `open` tests the mechanism with a first write. It returns None on another operating
system, on an old kernel, in a container that forbids io_uring, or on a file system without direct I/O. The caller then
writes and syncs in a thread.

Ref: io_uring_setup(2), io_uring_enter(2); Axboe 2019, "Efficient IO with io_uring".
"""

import errno
import mmap
import os
import select
import struct
import time
from typing import Final

from synod.base import StorageError

from ._files import RealFile

ALIGNMENT: Final = 4096
"""Direct I/O needs offsets, lengths and memory addresses that are multiples of this."""

BUFFER_BYTES: Final = 2 << 20
"""Maximum size of one write. Pages of the buffer that were never used take no memory."""

PROBE_S: Final = 1.0
"""Timeout of the test write at the start. On a slower disk the thread is used."""

_SETUP: Final = 425
_ENTER: Final = 426
_PARAMETERS_BYTES: Final = 120
_ENTRIES: Final = 8
_FEATURE_SINGLE_MMAP: Final = 1
_AT_SQES: Final = 0x10000000
_MAP_POPULATE: Final = 0x8000

_OP_WRITE: Final = 23
_RWF_DSYNC: Final = 2
_ENTRY: Final = struct.Struct("=BBHiQQIIQQQQ")
"""opcode, flags, priority, descriptor, offset, address, length, RWF flags, user data, and fields that stay zero"""
_COMPLETION: Final = struct.Struct("=QiI")
_OFFSETS: Final = struct.Struct("=8IQ")
"""Offsets of a ring's head, tail, mask, entries; then flags, dropped, array (submission) or overflow, cqes (completion)"""

_BUSY: Final = (errno.EAGAIN, errno.EBUSY, errno.EINTR)
_TRIES_MAX: Final = 1_000


class Ring:
    """An io_uring that performs one durable write at a time. Create it with `open`."""

    def __init__(self) -> None:
        """Ask the kernel for a ring.

        Raises:
            OSError: the kernel refuses.
        """
        import ctypes  # optional: a Python without ctypes can run a replica, too

        library = ctypes.CDLL(None, use_errno=True)
        self._syscall = library.syscall
        self._syscall.restype = ctypes.c_long
        self._errno = ctypes.get_errno
        parameters = bytearray(_PARAMETERS_BYTES)
        given = (ctypes.c_char * _PARAMETERS_BYTES).from_buffer(parameters)
        self._fd = int(self._syscall(_SETUP, _ENTRIES, given))
        if self._fd < 0:
            raise OSError(self._errno(), "io_uring_setup")
        try:
            self._map(parameters)
            self._buffer = mmap.mmap(-1, BUFFER_BYTES)
        except BaseException:
            os.close(self._fd)
            raise
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        self._filled = 0

    def _map(self, parameters: bytearray) -> None:
        """Map the memory that the kernel shares with the process."""
        entries, completions, _flags, _cpu, _idle, features = struct.unpack_from("=6I", parameters)
        sq = _OFFSETS.unpack_from(parameters, 40)
        cq = _OFFSETS.unpack_from(parameters, 80)
        if not features & _FEATURE_SINGLE_MMAP:
            raise OSError(errno.ENOSYS, "this kernel's io_uring is too old")
        flags = mmap.MAP_SHARED | _MAP_POPULATE
        size = max(sq[6] + 4 * entries, cq[5] + _COMPLETION.size * completions)
        self._rings = mmap.mmap(self._fd, size, flags)
        self._entries = mmap.mmap(self._fd, _ENTRY.size * entries, flags, offset=_AT_SQES)
        # Heads and tails are aligned 32-bit words, so that each is read and written in one piece.
        self._words = memoryview(self._rings).cast("I")
        self._sq_tail, self._sq_mask = sq[1] // 4, entries - 1
        self._cq_head, self._cq_tail, self._cq_mask, self._completions = cq[0] // 4, cq[1] // 4, completions - 1, cq[5]
        for index in range(entries):
            self._words[sq[6] // 4 + index] = index

    @classmethod
    def open(cls, directory: str) -> Ring | None:
        """Create a ring and test it with a write in the directory. Returns None when either fails."""
        if not hasattr(os, "O_TMPFILE"):  # only Linux has it, and io_uring
            return None
        try:
            ring = cls()
        except ImportError, OSError, ValueError, AttributeError:
            return None
        try:
            file = RealFile(os.open(directory, vars(os)["O_TMPFILE"] | os.O_RDWR | os.O_CLOEXEC, 0o600), directory)
            try:
                ring.add(bytes(ALIGNMENT))
                ring.start(file.direct(), 0)
                works = ring.wait(PROBE_S) == ALIGNMENT
            finally:
                file.close()
        except OSError, StorageError:
            works = False
        if not works:
            ring.close()
            return None
        return ring

    def fileno(self) -> int:
        """Descriptor that becomes readable when the write is done."""
        return self._fd

    @property
    def room(self) -> int:
        """Number of bytes that `add` can still take."""
        return BUFFER_BYTES - self._filled

    def add(self, data: bytes | bytearray) -> None:
        """Append whole blocks to the next write."""
        end = self._filled + len(data)
        self._buffer[self._filled : end] = data
        self._filled = end

    def start(self, fd: int, offset: int) -> None:
        """Start writing the added blocks to a descriptor for direct I/O. The previous write must be done.

        Raises:
            StorageError: the kernel refuses the write; nothing was written.
        """
        tail = self._words[self._sq_tail]
        at = (tail & self._sq_mask) * _ENTRY.size
        _ENTRY.pack_into(
            self._entries, at, _OP_WRITE, 0, 0, fd, offset, self._address, self._filled, _RWF_DSYNC, 0, 0, 0, 0
        )
        self._words[self._sq_tail] = (tail + 1) & 0xFFFFFFFF
        self._filled = 0
        for _ in range(_TRIES_MAX):
            if self._syscall(_ENTER, self._fd, 1, 0, 0, None, 0) == 1:
                return
            if self._errno() not in _BUSY:
                break
        self._words[self._sq_tail] = tail  # take the entry back, or the kernel would write it with the next one
        raise StorageError(f"the kernel rejected a write to the log: {os.strerror(self._errno())}")

    def result(self) -> int | None:
        """Result of the write: the number of bytes, or a negative error number; None while it is in flight."""
        head = self._words[self._cq_head]
        if head == self._words[self._cq_tail]:
            return None
        result: int = _COMPLETION.unpack_from(
            self._rings, self._completions + (head & self._cq_mask) * _COMPLETION.size
        )[1]
        self._words[self._cq_head] = (head + 1) & 0xFFFFFFFF
        return result

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the result of the write; None after the timeout."""
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        poll.poll(0)  # a system call, so that the kernel's writes to the ring are visible
        until = time.monotonic() + timeout_s
        while (result := self.result()) is None and (left := until - time.monotonic()) > 0:
            poll.poll(1_000 * left)
        return result

    def close(self) -> None:
        """Close the ring. A write in flight may or may not reach the disk.

        The buffer stays mapped until this object is freed, since the kernel may still read from it.
        """
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
