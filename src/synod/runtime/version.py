"""The version of synod, and the oldest version that may run beside it."""

import re
from typing import Final

__version__ = "0.13.0"
"""As in pyproject.toml. Reading the package's metadata instead would slow down every start."""

OLDEST_SUPPORTED: Final = "0.12.0"
"""The release from which a rolling upgrade works. Stored data of every release opens."""


def is_too_old(version: str) -> bool:
    """Return whether a process of this version must not run beside this one. A version of an unknown form may."""
    return () < _release_of(version) < _release_of(OLDEST_SUPPORTED)


def _release_of(version: str) -> tuple[int, ...]:
    """Return the first two numbers, so that `0.12.0.dev1` counts as 0.12. Return () for a version of another form."""
    numbers = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return tuple(map(int, numbers.groups())) if numbers else ()
