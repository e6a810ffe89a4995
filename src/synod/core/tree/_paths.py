"""Validates znode paths, given as bytes, and finds their parents."""

import re
from typing import Final

ROOT: Final = b"/"
SLASH: Final = ROOT[0]
"""The separator as an integer: searching for that is faster than searching for bytes."""

_PLAIN: Final = re.compile(rb"(?:/(?!\.{1,2}(?:/|\Z))[ -.0-~]+)+\Z")
"""Paths of printable ASCII names without `.` and `..`: always valid."""

_BARRED: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\U0010ffff]")
"""Characters that ZooKeeper forbids. It checks UTF-16 units, so everything above U+FFFF counts as surrogates."""

_NO_NAME: Final = ("", ".", "..")


def is_valid_path(path: bytes) -> bool:
    """Whether this is a valid path of a znode. Ref: ZooKeeper's PathUtils.validatePath."""
    if path == ROOT or _PLAIN.match(path) is not None:
        return True
    try:
        text = path.decode()
    except UnicodeDecodeError:
        return False
    first, *names = text.split("/")
    return not first and bool(names) and all(name not in _NO_NAME for name in names) and _BARRED.search(text) is None


def parent_path(path: bytes) -> bytes:
    """The path of the parent. The root is its own parent."""
    return path[: path.rfind(b"/")] or ROOT
