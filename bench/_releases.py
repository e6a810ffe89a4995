"""Runs a cell of this checkout or of a frozen release, with the same settings."""

from __future__ import annotations

import contextlib
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from .peers import SynodCell

RELEASE: Final = "0.3.0"
"""The last release without stored calls and direct writes."""

_ARCHIVE: Final = Path(__file__).parents[1] / "tests" / "releases" / f"synod-{RELEASE}.tar.xz"


def unpack_release(directory: Path) -> Path:
    """Unpack the release's source into a directory, and return that directory."""
    shutil.unpack_archive(_ARCHIVE, directory)
    return directory


@contextlib.contextmanager
def synod_cell(directory: Path, source: Path | None = None) -> Iterator[tuple[SynodCell, dict[str, str]]]:
    """Run a cell, and yield it with the environment for its clients. With `source`, both import synod from there."""
    directory.mkdir()
    python, environment = Path(sys.executable), {"SYNOD_SESSION_TIMEOUT_MS": "30000"}  # for a busy machine
    if source is not None:
        python, environment["PYTHONPATH"] = directory / "python", str(source)
        python.write_text(f'#!/bin/sh\nexec {shlex.join(["env", f"PYTHONPATH={source}", sys.executable])} "$@"\n')
        python.chmod(0o700)
    with SynodCell(directory / "cell", pythons=[str(python)], settings={"timing.election_timeout_ms": 2_000}) as cell:
        yield cell, environment
