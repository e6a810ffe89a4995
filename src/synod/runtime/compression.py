"""Decompresses gzip, bzip2 and xz with the standard library. The content decides, because a pipe has no file name."""

import importlib
import io
import zlib
from collections.abc import Callable
from typing import Final

from synod.base import Corruption, UserError

type Read = Callable[[int], bytes]
"""Returns the next bytes of a stream; fewer than were asked for only at its end."""

_MODULES: Final = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ\x00": "lzma"}
"""The module that reads a file, by the file's first bytes."""

HEAD_BYTES: Final = max(map(len, _MODULES))


def is_compressed(head: bytes) -> bool:
    """Whether a file that starts with these bytes has one of the three formats."""
    return head.startswith(tuple(_MODULES))


def unpacked(read: Read, name: str) -> Read:
    """Return a reader of a stream's content. It decompresses no more than it is asked for.

    Raises:
        UserError: this Python cannot decompress the stream.
        Corruption: the compressed data is damaged or truncated. The returned reader raises this.
    """
    stream = _Peeked(read)
    for signature, module_name in _MODULES.items():
        if stream.head.startswith(signature):
            return _decompressor(stream, module_name, name)
    return stream.read


class _Peeked:
    """A stream whose first bytes are known. `peek` is no substitute, because it may return a single byte of a pipe."""

    def __init__(self, read: Read) -> None:
        self.head = read(HEAD_BYTES)
        self._unread, self._read = io.BytesIO(self.head), read

    def read(self, size: int) -> bytes:
        data = self._unread.read(size)
        return data + self._read(size - len(data))


def _decompressor(stream: _Peeked, module_name: str, name: str) -> Read:
    try:
        module = importlib.import_module(module_name)
    except ImportError:  # Python can be built without bz2 and lzma
        raise UserError(
            f"{name} is compressed, and this Python lacks the module {module_name}. Nothing was changed. Decompress "
            "the file first."
        ) from None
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
