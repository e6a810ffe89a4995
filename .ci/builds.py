"""Prints a digest of everything that the compiled core and the packages are made of, and of their tests.

`make test-builds` records the digest in `.ci/builds.sha256` when it passes. `.ci/run` leaves that target out only if the
recorded digest is the present one. This needs no history, so it is right in a shallow clone and after any number of commits.
"""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent

PACKAGES = ("admin", "base", "certs", "core", "formats", "server", "system", "wire")
"""The packages with compiled modules, and all that those import: mypyc builds their constants and types in."""

PACKAGING = ("pyproject.toml", "hatch_build.py", "constraints.txt", "Makefile", ".gitignore", "deploy/monitoring/*")

TESTS = (
    "tests/core/**/*.py",
    "tests/server/*.py",
    "tests/wire/*.py",
    "tests/deploy/test_deploy_wheels.py",
    "tests/tools/sim/mixed_world.py",
    "tests/tools/sim/test_sim_determinism.py",
)


def files() -> list[Path]:
    """Return the files that the digest covers."""
    patterns = (*(f"src/synod/{package}/**/*.py" for package in PACKAGES), *PACKAGING, *TESTS)
    return sorted(path for pattern in patterns for path in ROOT.glob(pattern) if path.is_file())


def digest() -> str:
    """Return a hash of the names and contents of the files, and of the version of Python that they are compiled for."""
    lines = [f"{hashlib.sha256(path.read_bytes()).hexdigest()} {path.relative_to(ROOT)}" for path in files()]
    return hashlib.sha256("\n".join([str(sys.version_info[:2]), *lines]).encode()).hexdigest()


if __name__ == "__main__":
    print(digest())
