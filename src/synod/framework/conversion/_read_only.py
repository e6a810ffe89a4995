"""Read-only mappings, which are to a dict what a tuple is to a list: plain data whose items may still change."""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
from types import MappingProxyType
from typing import Any, Final

READ_ONLY_MAPPINGS: Final = (frozendict, MappingProxyType)

JSON_OBJECTS: Final = (dict, *READ_ONLY_MAPPINGS)
"""The classes that count as a JSON object in plain data."""


def unwrap_proxy(value: object) -> dict[Any, Any]:
    """Serve as `default` for a JSON encoder, which knows `frozendict` but not `MappingProxyType`."""
    if not isinstance(value, MappingProxyType):
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    return dict(value)


def with_entries(mapping: Any, entries: dict[Any, Any]) -> Any:
    """Return a read-only mapping that is like another one, but has these entries."""
    if isinstance(mapping, frozendict):
        duplicate = frozendict.__new__(type(mapping), entries)  # a subclass may have any constructor
        if (state := object.__getstate__(mapping)) is not None:
            attributes: Any = state if isinstance(state, tuple) else [state]  # with slots, there are two dicts
            for name, item in (pair for group in attributes if group for pair in group.items()):
                object.__setattr__(duplicate, name, item)
        return duplicate
    with contextlib.suppress(AttributeError):  # the mapping behind the proxy has no `copy`
        if isinstance(behind := mapping.copy(), dict):  # it may have defaults, as a `defaultdict` has
            behind.clear()
            for key, item in entries.items():
                behind[key] = item
            return MappingProxyType(behind)
    return MappingProxyType(entries)
