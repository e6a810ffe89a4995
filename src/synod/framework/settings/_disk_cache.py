"""Caches the last valid version on local disk, so that an application can start while the cell is unreachable."""

import asyncio
import logging
import os
from pathlib import Path

from synod.formats.settings import Version
from synod.runtime.durable import replacing
from synod.runtime.files import MIB, read_file

_log = logging.getLogger("synod.settings")

_BYTES_MAX = 2 * MIB  # a version fits into one znode


class DiskCache:
    """A file that holds one version.

    Args:
        file: the file's path; None disables the cache.
    """

    def __init__(self, file: str | os.PathLike[str] | None) -> None:
        self._file = None if file is None else Path(file)
        self._saved = b""
        self._writing = asyncio.Lock()

    def load(self) -> Version | None:
        """Return the version; None if there is none that can be read."""
        try:
            data = b"" if self._file is None else read_file(self._file, _BYTES_MAX)
            return Version.decode(data) if data else None
        except OSError, ValueError:
            return None

    async def save(self, version: Version) -> None:
        """Replace the file atomically, so that a crash leaves the old or the new version. Errors are only logged."""
        data = version.encode()
        async with self._writing:
            if self._file is None or data == self._saved:
                return
            try:
                await asyncio.to_thread(_replace, self._file, data)
                self._saved = data
            except OSError as failure:
                _log.warning("settings: cannot write the cache file %s: %s", self._file, failure.strerror or failure)


def _replace(file: Path, data: bytes) -> None:
    with replacing(file) as new:
        new.write(data)
