"""Calls a function when a program imports a library, however late that is.

A `lazy import`, or an import in a function, can load a library in the middle of a request. A look at `sys.modules` at startup would
miss that library. Python has no hook for a finished import, so a finder in `sys.meta_path` lends the module a loader for one import.
"""

import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

_callbacks: Final[dict[str, dict[Callable[[], object], None]]] = {}
"""By the name of a module, in the order of their registration."""


def when_imported(name: str, callback: Callable[[], object]) -> None:
    """Call `callback` now if a module is imported, and otherwise as the last step of its import. This imports nothing.

    Other threads that import the module wait for the callback, and an exception of the callback fails the import. The callback
    may be called more than once.
    """
    _callbacks.setdefault(name, {})[callback] = None
    if sys.modules.get(name) is not None:
        callback()
    elif _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


class _Finder:
    """Asks the finders after it for a module with callbacks, and ignores all other modules."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _callbacks or target is not None:  # a reload has a target
            return None
        finders = sys.meta_path.copy()
        for finder in finders[finders.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)) is not None:
                spec.loader = _Loader(spec)  # type: ignore[assignment]  # it has the methods of a loader
                return spec
        return None


class _Loader:
    """Stands in for a module's loader until the module runs, so that the module itself sees no difference."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec, self._loader = spec, spec.loader

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 -- for a caller of `find_spec` that reads the module's files
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        outer, spec.loader = spec.loader, self._loader
        module = importlib.util.module_from_spec(spec)  # a namespace package gets its loader only here
        self._loader, spec.loader = spec.loader, outer
        return module

    def exec_module(self, module: ModuleType) -> None:
        assert self._loader is not None
        self._spec.loader = self._loader
        self._loader.exec_module(module)
        for callback in [*_callbacks[self._spec.name]]:
            callback()


_FINDER: Final = _Finder()
