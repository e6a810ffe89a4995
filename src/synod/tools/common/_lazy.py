"""Exports that are imported at their first use, so that a command loads only the part of a package that it runs."""

from collections.abc import Callable, Collection, Mapping
from importlib import import_module


def lazy_exports(package: str, modules: Mapping[str, Collection[str]]) -> Callable[[str], object]:
    """Return the `__getattr__` of a package, given the names that each of its modules exports."""

    def find(name: str) -> object:
        for module, names in modules.items():
            if name in names:
                return getattr(import_module(f"{package}.{module}"), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find
