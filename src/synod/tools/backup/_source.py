"""Let a restore read a data directory as if it were a backup file."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from synod.base import UserError
from synod.runtime.paths import is_directory
from synod.tools.common import Report, raise_on_signals

from ._file import STREAM
lazy from ._rescue import rescue


@contextlib.contextmanager
def as_backup_file(source: str, report: Report) -> Iterator[str]:
    """Yield the path of a backup file. For a data directory, that is a temporary file, and `report` learns what it may lack."""
    if source == STREAM or not is_directory(Path(source)):
        yield source
        return
    rescued = rescue(source)
    report(rescued.statement)
    with raise_on_signals(), tempfile.TemporaryDirectory(prefix="synod-restore-") as made:  # with mode 0700
        path = Path(made, "rescued.synod")
        try:
            with path.open("wb") as file:
                file.writelines(rescued.parts)
        except OSError as failure:
            raise UserError(
                f"{path} cannot be written: {failure.strerror}. Nothing was changed. Write a backup to another "
                f"disk with `synod backup --from-dir {source} FILE`, and restore that file."
            ) from failure
        yield str(path)
