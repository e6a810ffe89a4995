"""The one object that a transaction has for a key, and the state that it would save.

Most records are *exact*: pydantic's own JSON of the object is the state. Any other has a `ModelView`, which keeps unknown fields,
converts further types, and names an invalid field.

A query judges a loaded record by a trial save, because any other conversion would differ from the stored form for some
type. Fields that no validator or serializer can change skip the trial, because each query asks every loaded record.
"""

import contextlib
import copy
from collections.abc import Callable, Hashable
from datetime import date
from decimal import Decimal
from typing import Any, Final, NamedTuple

from synod.base import UserError
from synod.framework.conversion import attribute_names, dump, encoded_text
from synod.framework.state import StateMismatch, unsaved
from synod.framework.state.commit import Versioned, is_same_state
from synod.framework.state.models import EMPTY, ModelView, WorkingCopy, decode

from ._schema import Schema
from ._unique import Claim, claims_of
from .snapshots import Snapshot

_PLAIN: Final = frozenset({str, int, bool, type(None)})
_SCALARS: Final = (str, int, float, Decimal, date, type(None))


class RecordMark(NamedTuple):
    """A record at one moment of its transaction. A `Snapshot` has the contents of its object.

    Attributes:
        fingerprint: of `value`, if it may have parts that the snapshot cannot restore.
    """

    exists: bool
    is_put: bool
    is_replaced: bool
    value: object
    view: ModelView | None
    fingerprint: object


class _Preview(NamedTuple):
    """The forms that a save would store, for as long as the object is unchanged.

    Attributes:
        fingerprint: as in `RecordMark`.
        scalars: the values whose forms stay valid even if other fields change.
    """

    form_of: Callable[[str], object]
    contents: Snapshot
    fingerprint: object
    scalars: dict[str, object]


class Record:
    """One key of a table in one attempt.

    Args:
        shared: the request's own state, if this is its key. The record is then that state.

    Attributes:
        versioned: the state that the attempt has read, or has saved.
        is_checked: whether the commit checks the key even if it is unchanged. A query vouches for the records that it has found.
        value: the object, once it was loaded or given. None if the record was deleted.
    """

    __slots__ = (
        "_as_loaded",
        "_base",
        "_exists",
        "_ids",
        "_is_put",
        "_is_replaced",
        "_is_rewritten",
        "_preview",
        "_shared",
        "_view",
        "is_checked",
        "key",
        "schema",
        "value",
        "versioned",
    )

    def __init__(self, schema: Schema, key: str, versioned: Versioned, *, shared: WorkingCopy | None = None) -> None:
        self.schema, self.key, self.versioned = schema, key, versioned
        self.is_checked = False
        self.value: Any = None
        self._base = versioned.state  # with the ID, once the object is loaded
        self._preview: _Preview | None = None
        self._is_put = self._is_rewritten = False
        self._is_replaced = False  # by an object that cannot have come from the stored record
        self._exists, self._shared = versioned.state != EMPTY, shared
        self._view: ModelView | None = None
        self._as_loaded: tuple[RecordMark, Snapshot] | None = None  # only if it was loaded after a mark
        self._ids: list[object] | None = None  # only if `_base` is exact

    @property
    def exists(self) -> bool:
        return self._exists if self._shared is None else bool(self._shared.data)

    @property
    def is_shared(self) -> bool:
        """Whether the record is the request's own state."""
        return self._shared is not None

    @property
    def may_be_listed(self) -> bool:
        """Whether a view may have the key, although what the attempt has read is true."""
        return self.versioned.state != EMPTY or self.versioned.version is None

    def get(self, *, is_marked: bool = False) -> Any:  # noqa: ANN401 -- an object of the model
        """Return the object, or None. `is_marked` says that a rollback to an earlier moment may follow."""
        try:
            if self._shared is not None:
                self.value = self._load_shared(self._shared) if self.exists else None
            elif self.value is None and self._exists:
                self._load()
                if is_marked:
                    contents = Snapshot([self.value], with_others=True)
                    self._as_loaded = self.mark(contents), contents
        except StateMismatch as error:
            raise self.schema.mismatch(self.key, self._base, error) from None
        return self.value

    def _load(self) -> None:
        if exact := self.schema.load_exact(self.key, self._base):
            self.value, self._base = exact
            self._ids = self.schema.id_of(self.value)
        else:
            self._base = self.schema.with_ids(self.key, self._base)
            self._view = self._view_of(self._base)
            self.value = self._view.value

    def _load_shared(self, shared: WorkingCopy) -> object:
        self.schema.fill_ids(self.key, shared.data)
        return shared.model(self.schema.model)

    def _view_of(self, state: bytes) -> ModelView:
        return ModelView.load(self.key, decode(state), self.schema.model, can_save=True)

    def put(self, value: object, *, is_loaded: bool = False) -> None:
        """Make an object the record. Stored fields that its class lacks are kept, unless the old state does not fit.

        If the attempt has loaded the record, or the object `is_loaded` elsewhere, only the differences are changes.
        """
        self._preview = None
        self._is_replaced |= self.value is None and self._exists and self._shared is None and not is_loaded
        if self._shared is not None:
            self._shared.replace(value)
        elif value is not self.value:
            view = None
            with contextlib.suppress(StateMismatch):
                self.get()
            if self._view is not None:
                view = self._view.fork()
                with contextlib.suppress(UserError):  # so that a copy of a changed item is recognized as that item
                    view.flush()
                view.assign(value)
            self._view = view
        self.value, self._exists, self._is_put = value, True, True

    def rewrite(self, state: bytes) -> None:
        """Replace the stored fields by those of a state that fits, in the model's form."""
        self._preview = None
        if exact := self.schema.load_exact(self.key, state):
            self.value, self._view, self._ids = exact[0], None, None  # nothing of `_base` is kept
        else:
            self._view = self._view_of(state)
            self.value = self._view.value
            self._view.replace(self.value)
        self._is_rewritten = True

    def rewrite_as_shown(self) -> None:
        """Store what the model shows, unless that is stored already. Raise `StateMismatch` if the record does not fit."""
        if self.exists and (completed := self.schema.load_completed(self.key, self._base)):
            state, added = completed
            if added:
                self.rewrite(state)
            return
        self.get()
        if self._view is not None and (shown := self._view.fork().as_shown()) is not None:
            self.rewrite(shown)

    def delete(self) -> None:
        if self._shared is not None:
            self._shared.data.clear()
        self.value, self._view, self._exists, self._is_put = None, None, False, False

    def state(self) -> bytes:
        """Return the state with the changes so far, or raise `UserError` if it is invalid."""
        if self._shared is not None:
            return self._shared.to_save()[0]
        if self._view is None:
            if self.value is None:
                return self._base if self._exists else EMPTY
            if (state := self.schema.dump_exact(self.key, self.value, self._base)) is not None:
                return state
            view = (
                ModelView(self.key, {}, self.value, can_save=True) if self._ids is None else self._view_of(self._base)
            )
            view.replace(self.value)
            self._view = view
        return self._view.to_save()

    def change(self, *, is_trial: bool = False) -> bytes | None:
        """Return the state to write, or None. A `put` restarts the lifetime even if nothing has changed.

        Unless this `is_trial`, the object gets the values that validators have made.
        """
        state = self.state()
        is_converted = self._view is not None or self._shared is not None
        is_exact = not is_converted and self._ids is not None
        is_same = state == self._base if is_exact else is_same_state(state, self._base)
        if is_converted and state != EMPTY and (self._is_replaced or (self.schema.has_validators and not is_same)):
            state = self._normalized(state, is_trial=is_trial)
            is_same = is_same_state(state, self._base)
        if is_same and not (self._is_put and self.schema.ttl_s):
            return None
        ids = self._ids if self.value is None or state == EMPTY else self.schema.id_of(self.value)
        if ids is not None and ids != self._ids and self.schema.key_of(ids) != self.key:
            advice = "Delete the record, and add a copy with the new ID."
            raise unsaved(UserError, f"the ID of the record {self.key} was changed", advice)
        return state

    def _normalized(self, state: bytes, *, is_trial: bool) -> bytes:
        """Add what validators make of the program's changes. Queries and unique values see only what is stored."""
        if self.value is None:  # a request has changed its own key through `synod.state()`
            return state
        validated = self.schema.load(self.key, state)
        if (shown := dump(validated)) != decode(state):  # the usual case needs no view
            if self._is_rewritten or self._is_replaced:
                state = self._view_of(state).as_shown() or state
            elif shown != (saved := dump(self.value)):
                state = self._view_of(state).as_validated(saved)
        if not is_trial:
            self._take_scalars(validated)
        return state

    def _take_scalars(self, validated: object) -> None:
        """Show what validators have made of the object. Its collections stay, because code may hold references to them."""
        for name in attribute_names(self.value.__class__):
            if isinstance(item := getattr(validated, name, ()), _SCALARS) and item != getattr(self.value, name, ()):
                object.__setattr__(self.value, name, item)

    def showed(self, claim: Claim) -> bool:
        """Return whether the record had a unique value when it was loaded, even if it was stored in another spelling."""
        if self._is_rewritten or self.versioned.state == EMPTY:
            return False
        try:
            return claim in claims_of(self.schema, self.forms_of(self.schema.load(self.key, self.versioned.state)))
        except UserError:
            return False

    def note_saved(self, versioned: Versioned) -> None:
        self.versioned, self._base, self._is_put = versioned, versioned.state, False
        if self._view is not None or self._shared is not None:
            self._ids = None

    def forms(self) -> Callable[[str], object]:
        """Return the JSON form of each field as a save would store it now. The record must exist, and need not be valid."""
        if self.value is None or self._shared is not None:
            return self.schema.spec.forms(self.key, self._data_to_save())
        return self._form

    def _data_to_save(self) -> dict[str, Any]:
        return decode(self.state() if self.value is None else self.change(is_trial=True) or self._base)

    def _form(self, name: str) -> object:
        """Each query asks every record of its transaction, so a save is tried only if it may change the field."""
        if type(item := getattr(self.value, name)) in self.schema.verbatim_types[name]:
            return item if type(item) in _PLAIN else dump(item)
        preview = self._preview
        if preview is None or (preview.scalars.get(name, ...) is not item and self._has_changed_since(preview)):
            preview = self._preview = self._try_save()
        return preview.form_of(name)

    def _has_changed_since(self, preview: _Preview) -> bool:
        return preview.contents.is_outdated() or preview.fingerprint != self._fingerprint(preview.contents)

    def _try_save(self) -> _Preview:
        """Save a copy, because a query must change neither the object nor what counts as untouched."""
        trial, contents = copy.copy(self), Snapshot([self.value], with_others=True)
        trial._view = None if self._view is None else self._view.fork()  # noqa: SLF001 -- the same class
        try:
            form_of = self.schema.spec.forms(self.key, trial._data_to_save())  # noqa: SLF001
        except UserError:
            return _Preview(self._form_while_invalid, contents, self._fingerprint(contents), {})
        items = {name: getattr(self.value, name, ()) for name in self.schema.independent_fields}
        scalars: dict[str, object] = {
            name: item for name, item in items.items() if isinstance(item, (*_SCALARS, bytes))
        }
        return _Preview(form_of, contents, self._fingerprint(contents), scalars)

    def _form_while_invalid(self, name: str) -> object:
        """Return the stored form of an unchanged field, and the assigned value of a changed one."""
        schema, item = self.schema, getattr(self.value, name)
        with contextlib.suppress(UserError):
            if self._base != EMPTY and item == getattr(schema.load(self.key, self._base), name):
                return schema.spec.forms(self.key, decode(self._base))(name)
        form = _plain_form(schema, name, item)
        column = schema.spec.columns[name]
        return column.parse(form) if column.spelling == "bytes" else form

    def forms_of(self, value: object) -> Callable[[str], object]:
        """Return the JSON form of each unique field of an object that is about to be put."""
        schema = self.schema
        if schema.has_validators:
            names = [name for names in schema.unique for name in names]
            if any(type(getattr(value, name)) not in schema.verbatim_types[name] for name in names):
                validated = schema.validated(value)
                return lambda name: _plain_form(schema, name, getattr(validated, name))
        return lambda name: item if type(item := getattr(value, name)) in _PLAIN else dump(item)

    def addend(self, name: str) -> str | None:
        """Return what the record adds to the sum of a field now. It must exist."""
        if self.value is None or self._shared is not None:
            return self.schema.spec.stored_addend(name, self.key, self._data_to_save())
        return self.schema.spec.object_addend(name, self.key, self._form(name))

    def unique_values(self, fields: tuple[str, ...]) -> tuple[Hashable, ...]:
        """Return what equality compares in place of these fields, as they are now. The record must exist."""
        form_of = self.forms()
        return tuple([self.schema.spec.value(name, form_of(name), is_new=False) for name in fields])

    def _fingerprint(self, contents: Snapshot) -> object:
        return self.schema.fingerprint(self.value) if contents.others else None

    def mark(self, contents: Snapshot) -> RecordMark:
        """Return what `restore` needs beyond a snapshot that has its object. The record need not be valid."""
        view = None if self._view is None else self._view.fork()
        return RecordMark(self.exists, self._is_put, self._is_replaced, self.value, view, self._fingerprint(contents))

    def restore(self, mark: RecordMark | None) -> bool:
        """Undo the changes since a mark whose snapshot was restored, or all changes. Return whether that was possible."""
        if self._shared is not None:
            return True
        self._preview = None
        self._is_replaced = mark is not None and mark.is_replaced
        exists = self._base != EMPTY if mark is None else mark.exists
        if mark is None or mark.value is None:
            if not exists or self._as_loaded is None:
                self._exists, self._is_put, self.value, self._view = exists, False, None, None
                return True
            mark, contents = self._as_loaded  # an exception may carry that object to the caller
            contents.restore()
        self._exists, self._is_put, self.value = exists, mark.is_put, mark.value
        self._view = None if mark.view is None else mark.view.restored()
        return mark.fingerprint is None or mark.fingerprint == self.schema.fingerprint(self.value)


def _plain_form(schema: Schema, name: str, item: object) -> object:
    return encoded_text(schema.model, name, item) or dump(item)
