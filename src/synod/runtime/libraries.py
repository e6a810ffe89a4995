"""Checks that another library still has the undocumented parts that synod relies on.

Without a check, an override of a renamed method is never called, and a protection is off without any error.
`tests/dependencies/private_uses.toml` lists all such uses with their tests.
"""

from __future__ import annotations

import inspect

from synod.base import UserError


def unsupported(library: str, part: str) -> UserError:
    """Return the error for a library that lacks a part. `library` is the name by which pip knows it."""
    from importlib import metadata  # slow to import

    try:
        version = metadata.version(library)
    except metadata.PackageNotFoundError:
        installed, cure = f"this version of {library}", f"use an earlier version of {library}"
    else:
        installed, cure = f"{library} {version}", f"run: pip install '{library}<{version}'"
    return UserError(f"synod needs {part}, which {installed} does not have. Upgrade synod-cell, or {cure}")


def require(library: str, owner: object, *names: str) -> None:
    """Raise `UserError` unless a module, class or object has all of these attributes."""
    for name in names:
        if not hasattr(owner, name):
            raise unsupported(library, f"{getattr(owner, '__name__', type(owner).__name__)}.{name}")


def require_fields(library: str, kind: type, *names: str) -> None:
    """Raise `UserError` unless the methods of a class use these instance attributes. This needs no instance."""
    known = set(dir(kind))
    for base in kind.__mro__:
        for method in filter(callable, vars(base).values()):
            if inspect.isfunction(original := inspect.unwrap(method)):
                known.update(original.__code__.co_names)
    for name in names:
        if name not in known:
            raise unsupported(library, f"{kind.__name__}.{name}")
