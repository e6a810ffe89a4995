"""The one object that a transaction has for a key, and the state that it would save.

Most records are *exact*: pydantic's own JSON of the object is the state. Any other has a `KeyState`, which keeps unknown fields,
converts further types, and names an invalid field.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Sequence
from datetime import date
from decimal import Decimal
from typing import Any, Final, NamedTuple

from synod.base import UserError
from synod.formats.state import StoredCall
from synod.framework.conversion import class_fields, dump
from synod.framework.state import EMPTY, KeyState, Seen, StateMismatch, decode, is_same_state, unsaved

from ._schema import Schema

_PLAIN: Final = frozenset({str, int, bool, type(None)})
_SCALARS: Final = (str, int, float, Decimal, date)


class _Loaded:
    """The `Entry` of a record's `KeyState`, which is never asked to save."""

    __slots__ = ("response", "state")

    def __init__(self, state: bytes) -> None:
        self.state = state
        self.response: bytes | None = None

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        raise NotImplementedError


class Snapshot(NamedTuple):
    """A record at one moment of its transaction."""

    exists: bool
    key_state: KeyState | None
    value: object
    state: bytes
    is_put: bool


class Record:
    """One key of a table in one attempt.

    Args:
        shared: the request's own state, if this is its key. The record is then that state.

    Attributes:
        seen: the state that the attempt has read, or has saved.
        is_checked: whether the commit checks the key even if it is unchanged. A query vouches for the records that it has found.
        value: the object, once it was loaded or given. None if the record was deleted.
    """

    __slots__ = (
        "_base",
        "_exists",
        "_ids",
        "_is_put",
        "_is_shared",
        "_key_state",
        "_unique",
        "is_checked",
        "key",
        "schema",
        "seen",
        "value",
    )

    def __init__(self, schema: Schema, key: str, seen: Seen, *, shared: KeyState | None = None) -> None:
        self.schema, self.key, self.seen = schema, key, seen
        self.is_checked = False
        self.value: Any = None
        self._base = seen.state  # with the ID, once the object is loaded
        self._unique: dict[str, tuple[object, Hashable]] = {}
        self._is_put = False
        self._is_shared = shared is not None
        self._exists, self._key_state = seen.state != EMPTY, shared
        self._ids: list[object] | None = None  # only if `_base` is exact

    @property
    def exists(self) -> bool:
        return bool(self._key_state.data) if self._key_state is not None and self._is_shared else self._exists

    @property
    def may_be_listed(self) -> bool:
        """Whether a view may have the key, although what the attempt has read is true."""
        return self.seen.state != EMPTY or self.seen.terms is None

    def get(self) -> Any:  # noqa: ANN401 -- an object of the model
        """Return the object, or None."""
        if self._is_shared:
            self.value = self._load() if self.exists else None
        elif self.value is None and self._exists:
            if exact := self.schema.load_exact(self.key, self._base):
                self.value, self._base = exact
                self._ids = self.schema.id_of(self.value)
            else:
                self._base = self.schema.with_ids(self.key, self._base)
                self._key_state = KeyState(self.key, _Loaded(self._base))
                self.value = self._load()
        return self.value

    def _load(self) -> object:
        assert self._key_state is not None
        if self._is_shared:
            self.schema.fill_ids(self.key, self._key_state.data)
        try:
            return self._key_state.model(self.schema.model)
        except StateMismatch as error:
            raise self.schema.misfit(self.key, self._base, error) from None

    def put(self, value: object) -> None:
        """Make an object the record. Stored fields that its class lacks are kept, unless the old state does not fit."""
        if self._is_shared:
            assert self._key_state is not None
            self._key_state.replace(value)
        elif value is not self.value:
            key_state = None
            with contextlib.suppress(StateMismatch):
                if self.get() is not None and self._key_state is not None:
                    key_state = self._replaced(self._base, value)
            self._key_state = key_state
        self.value, self._exists, self._is_put = value, True, True

    def _replaced(self, base: bytes, value: object) -> KeyState:
        key_state = KeyState(self.key, _Loaded(base))
        key_state.replace(value)
        return key_state

    def rewrite(self, state: bytes) -> None:
        """Replace the stored fields by those of a state that fits, in the model's form."""
        self._key_state = KeyState(self.key, _Loaded(state))
        self.value = self._load()
        self._key_state.replace(self.value)

    def delete(self) -> None:
        if self._is_shared:
            assert self._key_state is not None
            self._key_state.data.clear()
        else:
            self._key_state = None
        self.value, self._exists, self._is_put = None, False, False

    def state(self) -> bytes:
        """Return the state with the changes so far, or raise `UserError` if it is invalid."""
        if self._key_state is None:
            if self.value is None:
                return self._base if self._exists else EMPTY
            if (state := self.schema.dump_exact(self.value, self._base)) is not None:
                return state
            self._key_state = self._replaced(EMPTY if self._ids is None else self._base, self.value)
        return self._key_state.to_save()

    def change(self) -> bytes | None:
        """Return the state to write, or None. A `put` restarts the lifetime even if nothing has changed."""
        state = self.state()
        is_exact = self._key_state is None and self._ids is not None
        is_same = state == self._base if is_exact else is_same_state(state, self._base)
        if is_same and not (self._is_put and self.schema.ttl_s):
            return None
        if self._key_state is not None and self.value is not None and state != EMPTY and self._normalize(state):
            state = self.state()
        ids = self._ids if self.value is None or state == EMPTY else self.schema.id_of(self.value)
        if ids is not None and ids != self._ids and self.schema.key_of(ids) != self.key:
            advice = "Delete the record, and add a copy with the new ID."
            raise unsaved(UserError, f"the ID of the record {self.key} was changed", advice)
        return state

    def _normalize(self, state: bytes) -> bool:
        """Give the fields what validators make of them at the next load, which queries and unique values must agree with."""
        if not hasattr(self.value, "__pydantic_validator__") and not hasattr(self.value, "__post_init__"):
            return False
        loaded, is_changed = self.schema.load(self.key, state), False
        for field in class_fields(self.schema.model):
            if isinstance(item := getattr(loaded, field.name), _SCALARS) and item != getattr(self.value, field.name):
                object.__setattr__(self.value, field.name, item)
                is_changed = True
        return is_changed

    def note_saved(self, seen: Seen) -> None:
        self.seen, self._base, self._is_put = seen, seen.state, False
        if self._key_state is not None:
            self._ids = None

    def forms(self) -> Callable[[str], object]:
        """Return the JSON form of each field as it is now. The record must exist, and need not be valid."""
        if self.value is None or self._is_shared:
            return self.schema.spec.forms(self.key, decode(self.state()))
        return self.forms_of(self.value)

    @staticmethod
    def forms_of(value: object) -> Callable[[str], object]:
        """Return the JSON form of each field of an object."""
        return lambda name: item if type(item := getattr(value, name)) in _PLAIN else dump(item)

    def has(self, fields: tuple[str, ...], values: tuple[Hashable, ...]) -> bool:
        """Return whether the record has these unique values now. Each `add` asks every record, so the answers are kept."""
        for name, wanted in zip(fields, values, strict=True):
            item = object() if self.value is None or self._is_shared else getattr(self.value, name)
            if (known := self._unique.get(name)) is None or known[0] is not item:
                known = self._unique[name] = item, self.schema.spec.value(name, self.forms()(name))
            if known[1] != wanted:
                return False
        return True

    def snapshot(self) -> Snapshot:
        """Return what `restore` needs."""
        state = EMPTY if self.value is None else self.state()
        return Snapshot(self.exists, self._key_state, self.value, state, self._is_put)

    def restore(self, snapshot: Snapshot | None) -> None:
        """Undo the changes since a snapshot, or all of them. An object that was loaded before is changed back in place."""
        if self._is_shared:
            return
        if snapshot is not None and snapshot.value is not None:
            self._exists, self._key_state, self.value, state, self._is_put = snapshot
            _copy_fields(self.schema.load(self.key, state), to=self.value)
        else:
            self._exists = self._base != EMPTY if snapshot is None else snapshot.exists
            self.value, self._key_state, self._is_put = None, None, False


def _copy_fields(source: object, *, to: object) -> None:
    for field in class_fields(type(source)):
        if (value := getattr(source, field.name)) != getattr(to, field.name):
            object.__setattr__(to, field.name, value)
