"""The two file objects of a WSGI request: `wsgi.input` and `wsgi.file_wrapper` [PEP 3333]."""

import io
from collections.abc import Callable
from typing import IO, Any, Final, Self

BLOCK_BYTES: Final = 1 << 18
"""Frameworks ask for blocks of 4 or 8 KiB, which cost more to hand to the event loop than to send."""


class RawInput(io.RawIOBase):
    """A request body for `io.BufferedReader`, which splits lines as every file does. a2wsgi's own `readlines` does not."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read = read

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401 -- any writable buffer
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


class FileWrapper:
    """Iterates over a file in large blocks. Werkzeug seeks in it for a `Range` request."""

    def __init__(self, filelike: IO[Any], block_size: int = 8192) -> None:
        self._file = filelike
        # A large read from a pipe would hold back what has already arrived.
        self._block_bytes = max(block_size, BLOCK_BYTES) if self.seekable() else block_size

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        block: bytes | str = self._file.read(self._block_bytes)
        if not block:
            raise StopIteration
        return block.encode() if isinstance(block, str) else block  # Django accepts text files

    def seekable(self) -> bool:
        return self._file.seekable() if hasattr(self._file, "seekable") else hasattr(self._file, "seek")

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return self._file.seek(offset, whence)

    def tell(self) -> int:
        return self._file.tell()

    def close(self) -> None:
        if hasattr(self._file, "close"):
            self._file.close()
