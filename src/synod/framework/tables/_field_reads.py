"""Notices who reads a field that holds a list, a dict or a model. Code must do that before it can change such a value in place.

A descriptor in the class reports each read. Fields with immutable values get none, so they stay as fast as before.
"""

# ruff: noqa: ANN401 -- any value of a field

import datetime as dt
import enum
import inspect
import typing
import uuid
import weakref
from collections.abc import Iterable
from decimal import Decimal
from typing import Any, Final, Protocol

from synod.framework.conversion import alternatives, stored_fields

_IMMUTABLE: Final = (
    *(str, bytes, int, float, Decimal, type(None), enum.Enum, uuid.UUID),
    *(dt.date, dt.time, dt.timedelta),
)


class Listener(Protocol):
    """Learns of the reads of all objects whose classes report them."""

    def note_read(self, target: object) -> None:
        """Note that the calling code gets a mutable value of an object."""


_listeners: Final[list[weakref.ref[Listener]]] = []


def listen_to_reads(kinds: Iterable[type], listener: Listener) -> None:
    """Report the reads of the mutable fields of these classes, for as long as the listener exists."""
    for kind in kinds:
        for field in stored_fields(kind):
            if all(map(_is_immutable, alternatives(field.annotation))):
                continue
            replaced = [vars(base)[field.name] for base in kind.__mro__ if field.name in vars(base)][:1]
            if not (replaced and isinstance(replaced[0], _ReportedField)):
                type.__setattr__(kind, field.name, _ReportedField(field.name, replaced))
    if weakref.ref(listener) not in _listeners:
        _listeners.append(weakref.ref(listener, _listeners.remove))


def _is_immutable(kind: object) -> bool:
    return typing.get_origin(kind) is typing.Literal or (isinstance(kind, type) and issubclass(kind, _IMMUTABLE))


class _ReportedField:
    """`replaced` has what the class had under that name, if anything: a default, a slot, or a column of an ORM."""

    def __init__(self, name: str, replaced: list[Any]) -> None:
        self._name, self._replaced = name, replaced
        self._storage: Any = replaced[0] if replaced and inspect.isdatadescriptor(replaced[0]) else None

    def __get__(self, target: object, kind: type | None = None) -> Any:
        if target is not None:
            for reference in _listeners:
                if (listener := reference()) is not None:
                    listener.note_read(target)
        if self._storage is not None:
            return self._storage.__get__(target, kind)
        if target is not None and self._name in (values := target.__dict__):
            return values[self._name]
        if self._replaced:
            return self._replaced[0]
        raise AttributeError(self._name)

    def __set__(self, target: object, value: object) -> None:
        if self._storage is not None:
            self._storage.__set__(target, value)
        else:
            target.__dict__[self._name] = value

    def __delete__(self, target: object) -> None:
        if self._storage is not None:
            self._storage.__delete__(target)
        elif self._name in target.__dict__:
            del target.__dict__[self._name]
        else:
            raise AttributeError(self._name)
