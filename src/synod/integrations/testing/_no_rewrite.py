"""Keeps pytest from recompiling all of synod to rewrite its asserts.

pytest rewrites the asserts of every package that provides a plugin, which would include every module of synod. With a
cold cache, the first import in a test run would take ten times as long (3 s instead of 0.3 s, on a busy machine with
two cores). So this finder locates the modules before pytest's finder does.

`synod/__init__` is imported before this module. The marker PYTEST_DONT_REWRITE in its docstring has the same effect.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


class NoRewriteFinder:
    """A finder for `sys.meta_path` that loads synod's modules in Python's usual way, and ignores all others."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a module of synod."""
        return PathFinder.find_spec(name, path, target) if name.startswith("synod.") else None


sys.meta_path.insert(0, NoRewriteFinder())
