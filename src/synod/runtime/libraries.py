"""Checks that another library still has the undocumented parts that synod relies on.

Without a check, an override of a renamed method is never called, and a protection is off without any error. If a part is
gone, the message names the library, its version and a way out:

    without the part, synod     the check
    --------------------------  -----------------------------------------------------------------------------
    can continue safely         logs a warning: `warn_unsupported`
    cannot, or would risk data  raises `UserError`: `require`, `require_fields`, `part_of`, `private_imports`

`tests/dependencies/private_uses.toml` lists all such uses with their tests.
"""

import contextlib
import functools
import importlib
import inspect
import logging
import sys
from collections.abc import Iterator
from typing import Any, Final
lazy from importlib import metadata

from synod.base import UserError

PYTHON: Final = "Python"
"""The name of the library for a part of the standard library."""

_log = logging.getLogger("synod.libraries")


def unsupported(library: str, part: str) -> UserError:
    """Return the error for a library that lacks a part. `library` is the name by which pip knows it, or `PYTHON`."""
    if library == PYTHON:
        installed, cure = f"Python {sys.version.split()[0]}", "use an earlier version of Python"
    else:
        try:
            version = metadata.version(library)
        except metadata.PackageNotFoundError:
            installed, cure = f"this version of {library}", f"use an earlier version of {library}"
        else:
            installed, cure = f"{library} {version}", f"run: pip install '{library}<{version}'"
    return UserError(f"synod needs {part}, which {installed} does not have. Upgrade synod-cell, or {cure}")


@functools.cache
def warn_unsupported(library: str, part: str, *, effect: str) -> None:
    """Warn once that a library lacks a part. `effect` has whole sentences that say what happens without the part."""
    _log.warning("%s %s", effect, unsupported(library, part))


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


def part_of(target: str) -> Any:  # noqa: ANN401 -- a class or function of another library
    """Return the object `module:name` of an installed library, or raise `UserError`."""
    module_name, _, name = target.partition(":")
    library = module_name.partition(".")[0]
    with private_imports(library):
        module = importlib.import_module(module_name)
    require(library, module, name)
    return getattr(module, name)


@contextlib.contextmanager
def private_imports(library: str) -> Iterator[None]:
    """Surround imports from the submodules of an installed library, and raise `UserError` if one of them has moved."""
    try:
        yield
    except ImportError as error:
        if not (error.name or "").startswith(f"{library}."):  # the library is not installed, or lacks a dependency
            raise
        raise unsupported(library, f"the contents of {error.name}") from error
