"""Recognizes compressed, archived and encrypted files by their first bytes, and decompresses gzip, bzip2 and xz."""

from __future__ import annotations

import importlib
import io
import re
import zlib
from collections.abc import Callable
from typing import Final, NamedTuple

from synod.base import Corruption, UserError

Read = Callable[[int], bytes]
"""Returns the next bytes of a stream; fewer than were asked for only at its end."""

HEAD_BYTES: Final = 262
"""Enough to recognize every format. The signature of tar ends here."""


class Packing(NamedTuple):
    """A file format that wraps another file.

    Attributes:
        signature: a regular expression for the start of the file.
        description: completes "the file is".
        command: writes the content to stdout.
        module: of the standard library, if one reads the format as a stream.
    """

    signature: bytes
    description: str
    command: str
    module: str = ""


_PACKINGS: Final = (
    Packing(rb"\x1f\x8b", "compressed with gzip", "gzip -dc", "gzip"),
    Packing(rb"BZh[1-9]", "compressed with bzip2", "bzip2 -dc", "bz2"),
    Packing(rb"\xfd7zXZ\x00", "compressed with xz", "xz -dc", "lzma"),
    Packing(rb"\x28\xb5\x2f\xfd|\x50\x2a\x4d\x18", "compressed with zstd", "zstd -dc"),
    Packing(rb"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc"),
    Packing(rb"\x5d\x00\x00", "compressed with lzma", "xz -dc"),
    Packing(rb"LZIP", "compressed with lzip", "lzip -dc"),
    Packing(rb"\x89LZO", "compressed with lzop", "lzop -dc"),
    Packing(rb"\x1f\x9d", "compressed with compress", "gzip -dc"),
    Packing(rb"PK\x03\x04", "compressed with zip", "unzip -p"),
    Packing(rb"7z\xbc\xaf", "compressed with 7-Zip", "7z x -so"),
    Packing(rb"(?s)(?!SYNOD).{257}ustar", "a tar archive", "tar -xOf"),
    Packing(rb"age-encryption\.org/|-----BEGIN AGE ", "encrypted with age", "age --decrypt"),
    Packing(rb"(?s)-----BEGIN PGP MESSAGE|\x8c.\x04|(\x84|\x85.).\x03", "encrypted with GnuPG", "gpg --decrypt"),
)


def packing_of(head: bytes) -> Packing | None:
    """Return the format of a file that starts with these bytes, if it is a known one."""
    return next((packing for packing in _PACKINGS if re.match(packing.signature, head)), None)


def unpacked(read: Read, name: str) -> Read:
    """Return a reader of a stream's content. It decompresses no more than it is asked for.

    Raises:
        UserError: another program must unpack the stream.
        Corruption: the compressed data is damaged or truncated. The returned reader raises this too.
    """
    stream = _Peeked(read)
    if stream.packing is not None and (decompress := _decompressor(stream, stream.packing.module, name)):
        stream = _Peeked(decompress)
    if stream.packing is not None:
        raise UserError(
            f"{name} is {stream.packing.description}. Nothing was changed. Unpack it first, with "
            f"`{stream.packing.command} FILE`."
        )
    return stream.read


class _Peeked:
    """A stream whose format is known. `peek` is no substitute, because it may return a single byte of a pipe."""

    def __init__(self, read: Read) -> None:
        self._head, self._read = io.BytesIO(read(HEAD_BYTES)), read
        self.packing = packing_of(self._head.getvalue())

    def read(self, size: int) -> bytes:
        data = self._head.read(size)
        return data + self._read(size - len(data))


def _decompressor(stream: _Peeked, module_name: str, name: str) -> Read | None:
    if not module_name:
        return None
    try:
        module = importlib.import_module(module_name)
    except ImportError:  # Python can be built without bz2 and lzma
        return None
    file = module.open(stream)
    invalid: type[Exception] = getattr(module, "LZMAError", zlib.error)

    def read(size: int) -> bytes:
        try:
            return bytes(file.read(size))
        except EOFError as failure:
            raise Corruption(f"{name} is truncated: its compressed data ends early") from failure
        except MemoryError:  # an xz file chooses the size of the dictionary
            raise UserError(f"there is not enough memory to decompress {name}. Nothing was changed.") from None
        except (OSError, invalid) as failure:
            if getattr(failure, "errno", None):  # from the disk, not from the decompressor
                raise
            raise Corruption(f"{name}: its compressed data is corrupted ({failure})") from failure

    return read
