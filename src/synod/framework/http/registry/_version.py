"""The version of the application, which instances publish for operators."""

import os
from typing import Final

from synod.base import UserError

VERSION_VARIABLE: Final = "SYNOD_APP_VERSION"

VERSION_CHARS_MAX: Final = 100
"""Length to which a version is cut: every caller reads the entries of all instances."""


def app_version(given: str | None, default: object = None) -> str:
    """Return the argument, else `SYNOD_APP_VERSION`, else the default if it is a string, else an empty string.

    Raises:
        UserError: the argument is not a string.
    """
    if given is not None and not isinstance(given, str):
        raise UserError(f"version must be a string, such as '1.4.0' or a commit hash, got {given!r}")
    found = given or os.environ.get(VERSION_VARIABLE, "").strip() or default
    return found[:VERSION_CHARS_MAX] if isinstance(found, str) else ""
