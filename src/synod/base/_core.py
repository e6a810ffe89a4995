"""Reports whether this is a compiled build. Either all hot modules are compiled with mypyc, or none is."""

from synod.base import _invariant


def is_compiled() -> bool:
    """Whether the core is compiled."""
    return not str(_invariant.__file__).endswith(".py")
