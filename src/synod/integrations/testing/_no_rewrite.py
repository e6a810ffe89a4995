"""Keeps pytest from compiling all of synod again.

pytest rewrites the asserts of each package that has a plugin for it, and so it would treat every module of synod. In a
project that uses synod, the first import in each test run would take ten times as long where nothing is cached (3 s
instead of 0.3 s, on a busy machine with two cores). So the modules are found here, before pytest looks for them.

`synod/__init__` is imported before this module. The mark PYTEST_DONT_REWRITE in its docstring has the same effect.
"""

from __future__ import annotations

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
