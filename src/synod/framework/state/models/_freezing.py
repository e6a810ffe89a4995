"""Makes a value read-only, with all its parts. `_read_only` describes the result. Start with `Freezer.freeze`.

Models are marked in place, and their collections are replaced. Objects of other classes stay as they are.
"""

# ruff: noqa: ANN401 -- a value can have any type

import functools
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from typing import Any, Final

from synod.framework.conversion import PLAIN, attribute_names, is_model

from ._assignments import report_assignments
from ._read_only import READ_ONLY_CLASSES, Fields, slotted_origins

UNKNOWN_ORIGIN: Final = sentinel("UNKNOWN_ORIGIN")
_NESTED: Final = sentinel("_NESTED")
"""The origin of a part of another value."""

type Frozen = list[tuple[object, dict[str, object]]]
"""Some models, each with the attributes that it had while it was writable."""

type _Method = Callable[[Freezer, Any, object], Any]


class Freezer:
    """Makes values read-only.

    Args:
        frozen: gets the models, for `thaw`.
        spares_nested_models: whether the models inside a model stay writable, because other code may own them.
    """

    def __init__(self, frozen: Frozen | None = None, *, spares_nested_models: bool = False) -> None:
        self._frozen = frozen
        self._spares_nested_models = spares_nested_models

    def freeze(self, value: Any, origin: object = UNKNOWN_ORIGIN) -> Any:
        """Return a model after marking it, or a read-only equivalent of a collection. `origin_of` returns `origin`."""
        method = _method_for(type(value))
        return value if method is None else method(self, value, origin)

    def _part(self, value: Any) -> Any:
        method = _method_for(type(value))
        return value if method is None else method(self, value, _NESTED)

    def _model(self, value: Any, origin: object) -> Any:
        writable: Any = getattr(value, "__dict__", None)
        is_read_only = type(writable) is Fields or id(value) in slotted_origins
        if is_read_only or (origin is _NESTED and self._spares_nested_models):
            return value
        names, replaced = _field_names(type(value)), {}
        if writable is None:
            slotted_origins[id(value)] = origin
        else:
            fields, replaced["__dict__"] = Fields(writable), writable
            fields.names, fields.origin = names, origin
            object.__setattr__(value, "__dict__", fields)
        for name in names:
            part = getattr(value, name, None)
            method = _method_for(type(part))
            if method is not None and (frozen := method(self, part, _NESTED)) is not part:
                replaced[name] = part
                object.__setattr__(value, name, frozen)
        if self._frozen is not None:
            self._frozen.append((value, replaced))
        return value

    def _collection(self, value: Any, _origin: object) -> Any:
        base: Any = type(value)
        if base is (read_only := READ_ONLY_CLASSES[base]):
            return value
        frozen = base.__new__(read_only)
        items = value if base is set or PLAIN.issuperset(map(type, value)) else map(self._part, value)
        if base is deque:
            deque.__init__(frozen, items, value.maxlen)
        else:
            base.__init__(frozen, items)
        return frozen

    def _dict(self, value: Any, _origin: object) -> Any:
        base: Any = type(value)
        if base is (read_only := READ_ONLY_CLASSES[base]):
            return value
        frozen = base.__new__(read_only)
        if not PLAIN.issuperset(map(type, value.values())):
            items = {key: self._part(item) for key, item in value.items()}
        else:
            items = value
        if base is OrderedDict:  # it keeps its order apart from the dict
            for key, item in items.items():
                OrderedDict.__setitem__(frozen, key, item)
        else:
            dict.update(frozen, items)
        if base is defaultdict:
            frozen.default_factory = value.default_factory
        return frozen

    def _tuple(self, value: Any, _origin: object) -> Any:
        if PLAIN.issuperset(map(type, value)):
            return value
        return tuple.__new__(type(value), map(self._part, value))

    def _frozendict(self, value: Any, _origin: object) -> Any:
        return frozendict({key: self._part(item) for key, item in value.items()})


freeze: Final = Freezer().freeze
"""Makes a value read-only for good."""


def thaw(frozen: Frozen) -> None:
    """Make models writable again, with the very collections that they had."""
    for model, replaced in frozen:
        _forget(model)
        for name, old in replaced.items():
            object.__setattr__(model, name, old)


def has_detached_change(frozen: Frozen) -> bool:
    """Return whether code has changed a collection that it took from a model while that was writable."""
    for model, replaced in frozen:
        for name, old in replaced.items():
            if name != "__dict__" and old != getattr(model, name, old):
                return True
    return False


def _choose_method(kind: Any) -> _Method | None:
    """Return the method of `Freezer` for the objects of a class, and let the class of a model refuse assignments."""
    # ruff: disable[SLF001] -- a table of this module's own methods
    if kind in READ_ONLY_CLASSES:
        return Freezer._dict if issubclass(kind, dict) else Freezer._collection
    if kind is tuple or (issubclass(kind, tuple) and hasattr(kind, "_make")):
        return Freezer._tuple
    if kind is frozendict:
        return Freezer._frozendict
    if not is_model(kind):
        return None
    report_assignments(kind)
    if not kind.__dictoffset__:
        _forget_when_deleted(kind)
    return Freezer._model
    # ruff: enable[SLF001]


def _list_fields(kind: type) -> tuple[str, ...]:
    has_extras = getattr(kind, "model_config", {}).get("extra") == "allow"
    return (*attribute_names(kind), "__pydantic_extra__") if has_extras else attribute_names(kind)


_method_for: Final[Callable[[Any], _Method | None]] = functools.lru_cache(maxsize=1024)(_choose_method)
_field_names: Final[Callable[[Any], tuple[str, ...]]] = functools.lru_cache(maxsize=1024)(_list_fields)


def _forget_when_deleted(kind: Any) -> None:
    """Keep a later object with the same ID writable. An object with slots has no weak references."""
    own = getattr(kind, "__del__", None)

    def delete(self: object) -> None:
        _forget(self)
        if own is not None:
            own(self)

    kind.__del__ = delete


def _forget(value: object, origins: dict[int, object] = slotted_origins) -> None:
    origins.pop(id(value), None)  # an argument, because the module's globals may be gone when the process exits


def _default_of(mapping: Any, key: object) -> Any:
    """Reading an absent key of a read-only `defaultdict` adds nothing."""
    if mapping.default_factory is None:
        raise KeyError(key)
    return freeze(mapping.default_factory())


READ_ONLY_CLASSES[defaultdict].__missing__ = _default_of
