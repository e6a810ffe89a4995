"""Open a backup from a file, a pipe or stdin, decompress it, and verify its checksums and the digest of its state.

A compressed backup is decompressed into `TMPDIR`. A backup that is empty, truncated, corrupted, foreign or from a newer
version is rejected before anything is changed.
"""

import contextlib
import os
import stat
import sys
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Final

from synod.base import Corruption, NotApplied, UserError
from synod.runtime import platform
from synod.runtime.compression import HEAD_BYTES, is_compressed, unpacked
lazy from synod.core.storage import BackupHeader, BackupReader
lazy from synod.core.tree import Summary, UnknownCommand, summarize

STREAM: Final = "-"
"""The file name that stands for stdin or stdout."""

PART_BYTES: Final = 1 << 20


class Damaged(NotApplied):
    """The backup is corrupted. Nothing was changed."""

    code = -9_001  # not a code of the protocol, and not -1, which means that no replica was reached


def name_of(path: str) -> str:
    """Return what messages call the backup that is read from a path."""
    return "stdin" if path == STREAM else path


def taken_at(header: BackupHeader) -> datetime:
    """Return when a backup was taken, in UTC."""
    return datetime.fromtimestamp(header.taken_ms / 1000, UTC)


def facts_of(header: BackupHeader, summary: Summary) -> dict[str, object]:
    """Describe a backup for `--json`. `taken_at` is in Unix seconds."""
    return {
        "cell_id": header.cell_id.hex(),
        "slot": header.slot,
        "zxid": header.zxid,
        "znodes": header.znodes,
        "sessions": summary.sessions,
        "bytes": len(header.encode()) + header.snapshot_bytes,
        "digest": header.digest.hex(),
        "taken_at": header.taken_ms // 1000,
    }


@contextlib.contextmanager
def open_backup(
    path: str, *, called: str | None = None, part: tuple[int, int] | None = None
) -> Iterator[tuple[BackupReader, Summary]]:
    """Open a backup that was read to its end and is undamaged; its chunks can be read again.

    Args:
        path: of the file, or `-` for stdin. A stream can be opened only once; see `as_regular_file`.
        called: its name in messages, when the path means nothing to the user.
        part: offset and size of the backup, when the file holds more than the backup.

    Raises:
        UserError: it cannot be read, is not a backup, or comes from a newer version.
        Damaged: its contents were changed.
    """
    called = called or name_of(path)
    with contextlib.ExitStack() as stack:
        with _explain_failures(called):
            if part is None and _is_stream(path):
                file = stack.enter_context(temporary_file())
                _copy_stream(path, file, called)
            else:
                file = stack.enter_context(open(path, "rb", buffering=0))  # noqa: PTH123
        yield read_backup(file.fileno(), called, part)


def read_backup(fd: int, called: str, part: tuple[int, int] | None = None) -> tuple[BackupReader, Summary]:
    """Do the same as `open_backup` with a regular file that is open."""
    with _explain_failures(called):
        first, length = part or (0, os.fstat(fd).st_size)
        reader = BackupReader(lambda at, size: platform.read_at(fd, min(size, length - at), first + at), length, called)
        summary = summarize(reader.chunks())
    if summary.digest != int.from_bytes(reader.header.digest, "big"):
        raise Damaged(f"{called}: the digest of its state does not match the digest that the cell agreed on")
    return reader, summary


@contextlib.contextmanager
def as_regular_file(path: str) -> Iterator[str]:
    """Yield a path that can be opened several times: the given one, or that of a verified, temporary copy of a stream."""
    if not _is_stream(path):
        yield path
        return
    with tempfile.TemporaryDirectory(prefix="synod-") as directory:  # Windows cannot open a temporary file twice
        copy = Path(directory, "copy.synod")
        with copy.open("w+b", buffering=0) as file:
            with _explain_failures(name_of(path)):
                _copy_stream(path, file, name_of(path))
            read_backup(file.fileno(), name_of(path))
        yield str(copy)


def temporary_file() -> IO[bytes]:
    """Open an unbuffered file without a name, so that not even a killed command leaves the cell's data behind."""
    try:
        return tempfile.TemporaryFile(buffering=0)
    except OSError as failure:
        raise no_temporary_space(failure) from failure


def no_temporary_space(failure: OSError) -> UserError:
    """Return the error for a temporary file that cannot be created or written."""
    return UserError(
        f"cannot hold the backup in a temporary file: {failure.strerror}. Set TMPDIR to a directory with enough space."
    )


def write_all(fd: int, data: bytes) -> None:
    """Write all bytes. A disk that becomes full takes some bytes, and only the next write fails."""
    done = 0
    while done < len(data):
        done += os.write(fd, data[done:])


def _is_stream(path: str) -> bool:
    """Whether a backup can only be read from start to end: stdin, a pipe, or a compressed file."""
    if path == STREAM:
        return True
    try:
        mode = os.stat(path).st_mode  # noqa: PTH116
        if not stat.S_ISREG(mode):
            return stat.S_ISFIFO(mode)
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123
            return is_compressed(platform.read_at(file.fileno(), HEAD_BYTES, 0))
    except OSError:
        return False  # opening it reports the reason


def _copy_stream(path: str, file: IO[bytes], called: str) -> None:
    """Copy as much as the header announces and one more byte, so that an endless stream cannot fill the disk."""
    if path == STREAM and sys.stdin.isatty():
        raise UserError("stdin is a terminal, not a backup. Pipe a backup into this command, or specify a file name.")
    with contextlib.nullcontext(sys.stdin.buffer) if path == STREAM else open(path, "rb") as stream:  # noqa: PTH123
        read = unpacked(stream.read, called)
        header = BackupHeader.read(read, called)
        data, left = header.encode(), header.snapshot_bytes + 1
        while data:
            try:
                write_all(file.fileno(), data)
            except OSError as failure:
                raise no_temporary_space(failure) from failure
            data = read(min(left, PART_BYTES))
            left -= len(data)
        if not left:
            raise Corruption(f"{called} is too long: more data follows the backup")


@contextlib.contextmanager
def _explain_failures(called: str) -> Iterator[None]:
    try:
        yield
    except UnknownCommand as newer:
        raise UserError(f"{called} was written by a newer synod: {newer}") from newer
    except Corruption as damage:
        text = str(damage)
        raise Damaged(text if called in text else f"{called}: {text}") from damage
    except OSError as failure:
        raise UserError(f"{called} cannot be read: {failure.strerror}") from failure
