"""Reads files that users name, with a limit on their size.

A wrong path may name a database dump, a device or a pipe that never ends. Every such file is read through `read_stream`, which
stops at the limit. docs/reference/limits.md lists the limits.
"""

import errno
from pathlib import Path
from typing import IO, Any, Final

from synod.base import parse_toml, text_of

MIB: Final = 1 << 20

CONFIG_BYTES_MAX: Final = MIB
"""For configs and credentials. The largest real one is a bundle of all public CAs, which has a quarter of this size."""


class FileTooLarge(OSError):
    """A file exceeds its limit. It is an `OSError`, so callers report it like any other file that cannot be read."""

    def __init__(self, bytes_max: int) -> None:
        limit = f"{bytes_max:,} bytes" if bytes_max % MIB else f"{bytes_max // MIB} MiB"
        super().__init__(errno.EFBIG, f"it is larger than the limit of {limit}")

    def __str__(self) -> str:
        return str(self.strerror)


def read_stream(stream: IO[bytes], bytes_max: int = CONFIG_BYTES_MAX) -> bytes:
    """Read an open file to its end. It must be buffered, or `read` returns only the first part of a pipe.

    Raises:
        FileTooLarge: more than `bytes_max` bytes are left in it.
        OSError: it cannot be read.
    """
    data = stream.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise FileTooLarge(bytes_max)
    return data


def read_file(path: str | Path, bytes_max: int = CONFIG_BYTES_MAX) -> bytes:
    """Read a whole file; see `read_stream`."""
    with Path(path).open("rb") as stream:
        return read_stream(stream, bytes_max)


def read_toml(path: str | Path) -> dict[str, Any]:
    """Read a config file.

    Raises:
        OSError: it cannot be read, or is too large.
        ValueError: it is not UTF-8, is not TOML, or is nested too deeply.
    """
    return parse_toml(text_of(read_file(path)))
