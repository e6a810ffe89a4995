"""Open a backup file, and verify its checksums and the digest of its state."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

from synod.base import Corruption, NotApplied, UserError

if TYPE_CHECKING:
    from synod.core.storage import BackupReader
    from synod.core.tree import Summary


class Damaged(NotApplied):
    """The backup is corrupted. Nothing was changed."""

    code = -9_001  # not a code of the protocol, and not -1, which means that no replica was reached


@contextlib.contextmanager
def open_backup(
    path: str, *, called: str | None = None, part: tuple[int, int] | None = None
) -> Iterator[tuple[BackupReader, Summary]]:
    """Open a backup that was read to its end and is undamaged; its chunks can be read again.

    Args:
        path: of the file.
        called: its name in messages, when the path means nothing to the user.
        part: offset and size of the backup, when the file holds more than the backup.

    Raises:
        UserError: it cannot be read, is not a backup, or comes from a newer version.
        Damaged: its contents were changed.
    """
    from synod.core.storage import BackupReader
    from synod.core.tree import UnknownCommand, summarize

    called = called or path
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as failure:
        raise UserError(f"{called} cannot be read: {failure.strerror}") from failure
    try:
        try:
            first, length = part or (0, os.fstat(fd).st_size)
            reader = BackupReader(lambda at, size: os.pread(fd, min(size, length - at), first + at), length, called)
            summary = summarize(reader.chunks())
        except UnknownCommand as newer:
            raise UserError(f"{called} was written by a newer synod: {newer}") from newer
        except Corruption as damage:
            text = str(damage)
            raise Damaged(text if called in text else f"{called}: {text}") from damage
        except OSError as failure:
            raise UserError(f"{called} cannot be read: {failure.strerror}") from failure
        if summary.digest != int.from_bytes(reader.header.digest, "big"):
            raise Damaged(f"{called}: the digest of its state does not match the digest that the cell agreed on")
        yield reader, summary
    finally:
        os.close(fd)
