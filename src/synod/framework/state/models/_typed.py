"""A key's state as a pydantic model or a dataclass.

The dict remains the state. A model is a view of it, which writes to the dict only if the handler has changed the model,
or if `_defaults` finds a default to save.

A request can use the dict and several models: each call of `synod.state` returns the changes made so far through the
others. Two changes to one top-level field, without such a call between them, fail the request. If both have the same
result, and it is neither a number nor a container, there is only a warning. After
`clear()` or `synod.set_state`, changes to the object that was deleted or replaced are not saved.

A field is stored under its validation alias, unless the state already has it under its name. With pydantic 2.12 or
later, `extra="forbid"` does not apply to stored fields.
"""

import contextlib
import copy
import json
import typing
from decimal import Decimal
from typing import Any, cast

from synod.base import UserError
from synod.framework.conversion import DumpedModel, Mismatch, check_constraints, checked_dump, dump, is_model, load
from synod.framework.state import StateMismatch, unsaved

from ._defaults import Defaults, fields_of, warn_of_renames
from ._encoding import STATE_BYTES_MAX, check_size, encode_and_copy
from ._erasures import Erasures
from ._unknown_fields import stored_names, with_unknown_fields
from ._untouched import Origin, with_untouched
from ._warnings import warn_once

_CHANGED_TWICE = (
    "this request also changed the field through the dict or another model. Use only one of them, or call "
    "synod.state() again before each change"
)


def check_model(model: object) -> None:
    """Raise `UserError` unless this class can describe a state."""
    if not is_model(model):
        if is_model(typing.get_origin(model)):
            raise UserError(
                f"the class of a state cannot be {model}. Define a subclass of that, and pass the subclass."
            )
        got = model.__name__ if isinstance(model, type) else f"an instance of {type(model).__name__}"
        raise UserError(f"the class of a state must be a dataclass or a model of pydantic 2, got {got}")


def as_model[T](key: str, data: dict[str, Any], model: type[T]) -> T:
    """Return a copy of a state as a model.

    Raises:
        UserError: the state does not fit.
    """
    check_model(model)
    value = _load(key, data, model)
    fields = fields_of(cast("type", model)).values()
    if data.keys() - {name for field in fields for name in (field.name, *field.keys)}:
        with contextlib.suppress(Mismatch):
            warn_of_renames(dump(value), data)
    return value


def _load[T](key: str, data: dict[str, Any], model: type[T]) -> T:
    try:
        value: T = load(data, model)
    except Mismatch as error:
        advice = (
            "The state was not changed. Make the model accept it, or correct it through the dict of synod.state()."
            if data
            else "The key has no state yet. Give each field a default, or create the state with synod.set_state(). "
            "To respond with 404, check `if not synod.state()` first."
        )
        raise StateMismatch(f"the record {key} does not fit {model.__name__}: {error}. {advice}") from None
    return value


class ModelView:
    """One request's model of a key's state.

    Args:
        key: the key.
        data: the request's dict, which the handler and other views may change too.
        value: the model, as loaded from the dict.
        can_save: whether the request will save its changes.
    """

    def __init__(self, key: str, data: dict[str, Any], value: object, *, can_save: bool) -> None:
        self.value: Any = value
        self._can_save = can_save
        self._key = key
        self._data = data
        self._seen = self._copy(data)  # the dict, as far as the model reflects it
        self._form = self._dump()  # the model, as far as the dict reflects it
        self._defaults = self._find_defaults()
        self._erasures = Erasures(self._form if can_save else None, self._seen)  # shared with the forks
        self._erased_at_fork = self._erasures.assigned
        self._is_assigned = False
        warn_of_renames(self._form, self._seen)

    @classmethod
    def load(cls, key: str, data: dict[str, Any], model: type, *, can_save: bool) -> ModelView:
        """Return a view of a dict, or raise `UserError` if the dict does not fit."""
        return cls(key, data, _load(key, data, model), can_save=can_save)

    def resume(self, data: dict[str, Any], value: object, assigned: set[str]) -> None:
        """Continue with a dict and a model that began equal to this view's own, and may have changed since."""
        self._data, self.value = data, value
        self._defaults = Defaults(value)
        self._defaults.assignments.top_level.update(assigned)

    def fork(self) -> ModelView:
        """Return a view of the same object with a dict of its own. What either view writes later does not affect the other."""
        other = copy.copy(self)
        other._data = dict(self._data)  # noqa: SLF001 -- the same class. A write replaces members, and changes none in place
        other._erased_at_fork = self._erasures.assigned  # noqa: SLF001
        return other

    def restored(self) -> ModelView:
        """Return a fork of this fork to continue with, once the object is as it was when this fork was made."""
        self._erasures.assigned = self._erased_at_fork
        return self.fork()

    def to_save(self) -> bytes:
        """Return the state to store, for a view that is alone with its dict. Raise `UserError` if the model is invalid."""
        self.flush()
        self.save_defaults()
        return encode_and_copy(self._key, self._data)[0]

    def as_shown(self) -> bytes | None:
        """Return the state that holds what a freshly loaded model shows, or None if the dict is that state already."""
        if with_unknown_fields(self._form, before=self._form, stored=self._seen, keeps_spellings=False) == self._seen:
            return None
        self._write({}, keeps_spellings=False)
        return encode_and_copy(self._key, self._data)[0]

    def as_validated(self, saved: dict[str, Any]) -> bytes:
        """Return the dict of a freshly loaded model, with the values in which that differs from the form that was `saved`."""
        now, origin = self._form, Origin(saved, self._seen)
        self._write({}, keeps_spellings=False)
        return encode_and_copy(self._key, with_untouched(self._data, now, origin, is_reloaded=True))[0]

    @property
    def has_unsaved_defaults(self) -> bool:
        """Whether a save must write the model even if it is unchanged."""
        defaults = self._defaults
        return not self.is_deleted and bool(defaults.assignments.names or (defaults.generated and self._data))

    @property
    def is_deleted(self) -> bool:
        """Whether the handler has cleared the dict, which outranks the model's changes."""
        return bool(self._seen) and not self._data

    @property
    def is_changed(self) -> bool:
        """Whether the model has changes that the dict lacks."""
        if self.is_deleted:
            return False
        if self._erasures.applied(self._form, self._seen) is not self._seen:
            return True
        try:
            return json.dumps(dump(self.value)) != json.dumps(self._form)
        except Mismatch:
            return True

    def refresh(self) -> None:
        """Show the changes of the dict in the model, and keep the objects in its other fields."""
        if self._data == self._seen:
            return
        self.flush()
        fresh = _load(self._key, self._data, type(self.value))
        fields = (
            self._form.spellings.values()
            if isinstance(self._form, DumpedModel)
            else [(*self._data, *self._seen, "root")]
        )
        for names in fields:
            if self._differs(names):
                object.__setattr__(self.value, names[-1], getattr(fresh, names[-1]))
        if getattr(fresh, "model_extra", None) is not None:
            self.value.model_extra.clear()
            self.value.model_extra.update(fresh.model_extra)
        self._seen, self._form = self._copy(self._data), self._dump()
        self._defaults = self._find_defaults()
        self._erasures = Erasures(self._form if self._can_save else None, self._seen)

    def flush(self) -> None:
        """Write the model's changes to the dict.

        Raises:
            UserError: the model is invalid, or the dict has another change to the same field.
        """
        assigned = self._defaults.assignments.top_level
        if self._is_assigned:
            self._write({})
        elif self.is_changed:
            self._write(self._form)
        elif self._defaults.assignments.names:
            self.save_defaults()
        if assigned and isinstance(self._form, DumpedModel):
            for names in self._form.spellings.values():
                if names[-1] in assigned and self._differs(names):  # the model was assigned the value that it still had
                    raise self._invalid(Mismatch((names[-1],), _CHANGED_TWICE))
        assigned.clear()

    def _differs(self, names: tuple[str, ...]) -> bool:
        """Whether the dict has a change to a field that the model does not reflect."""
        return any(self._data.get(name, ...) != self._seen.get(name, ...) for name in names)

    def save_defaults(self) -> None:
        """Write assigned and generated defaults to the dict. Only an assignment that cannot be saved fails the request."""
        if self.has_unsaved_defaults:
            try:
                self._write(self._form)
            except UserError:
                if self._defaults.assignments.names:
                    raise
                names = ", ".join(sorted(self._defaults.generated))
                self._defaults = Defaults(self.value)
                warn_once(
                    f"the default of {names} was not saved, because this {type(self.value).__name__} is invalid or "
                    "too large. Pass the object to synod.set_state() to get the cause."
                )
        elif self._defaults.generated:
            warn_once(
                f"a write generated {', '.join(sorted(self._defaults.generated))} for a key without state, and assigned "
                "nothing, so the key was not created. To keep the value, call synod.set_state(). To check whether a "
                "key exists, use `if synod.state()`."
            )

    def _find_defaults(self) -> Defaults:
        return Defaults(self.value, self._form, self._seen) if self._can_save else Defaults(self.value)

    def assign(self, value: object) -> None:
        """Make another object the model. The next `flush` writes all of its fields, so it need not be valid yet."""
        self.value, self._is_assigned = value, True

    def replace(self, value: object) -> None:
        """Make another object the model, and write all of its fields to the dict."""
        previous, self.value = self.value, value
        try:
            self._write({})
        except UserError:
            self.value = previous
            raise

    def _write(self, unchanged: dict[str, Any], *, keeps_spellings: bool = True) -> None:
        form, seen, model = self._dump(), self._erasures.applied(self._form, self._seen), type(self.value)
        # The checks below cost a hundred times as much as this. The stored form may be somewhat shorter, as without defaults.
        if (size := len(json.dumps(form, ensure_ascii=False, separators=(",", ":")))) > 2 * STATE_BYTES_MAX:
            check_size(self._key, size)
        try:
            known = checked_dump(self.value, model, before=self._form if seen else None)
            check_constraints(known, model, stored=self._seen)
            wanted = with_unknown_fields(known, before=self._form, stored=seen, keeps_spellings=keeps_spellings)
            wanted = self._copy(wanted)
            self._drop_migrated(wanted, known)
            self._drop_stale_details(wanted, form)
            if keeps_spellings and seen:
                kept = with_untouched(wanted, form, Origin(self._form, seen))
                wanted = wanted if kept is wanted else self._copy(kept)
            merged = self._merge(wanted, form, unchanged)
            if merged != wanted:
                load(self._copy(merged), model)
        except Mismatch as error:
            raise self._invalid(error) from None
        self._data.clear()
        self._data.update(merged)
        self._seen, self._form, self._is_assigned = self._copy(wanted), form, False
        self._defaults = Defaults(self.value)

    def _merge(self, wanted: dict[str, Any], form: dict[str, Any], unchanged: dict[str, Any]) -> dict[str, Any]:
        """Return the dict with the fields that the model has changed. `...` stands for a missing field."""
        merged = dict(self._data)
        keys = {name: key for key in form for name in stored_names(form, key, self._seen)}
        for name in self._seen | wanted:
            seen, ours, theirs = (part.get(name, ...) for part in (self._seen, wanted, self._data))
            before = unchanged.get(keys.get(name, name), ...)
            if repr(ours) == repr(seen):
                continue
            if theirs != seen:
                if name in keys and form[keys[name]] == before:  # only a default, or another spelling of the value
                    continue
                if theirs != before:
                    if theirs != ours or self._accumulates(form, keys.get(name, name)):
                        raise Mismatch((name,), _CHANGED_TWICE)
                    warn_once(f"{type(self.value).__name__}.{name} was saved with one change, but {_CHANGED_TWICE}.")
            merged[name] = ours
        return {name: item for name, item in merged.items() if item is not ...}

    def _accumulates(self, form: dict[str, Any], key: str) -> bool:
        """Whether a field is a number or a container, where two equal results may be two decrements or two appends."""
        names = form.spellings.get(key, (key,)) if isinstance(form, DumpedModel) else (key,)
        item = form.get(key)
        return isinstance(item, list | dict) or type(getattr(self.value, names[-1], item)) in (int, float, Decimal)

    def _drop_migrated(self, wanted: dict[str, Any], known: dict[str, Any]) -> None:
        """Remove the old fields that a validator converts to new ones, if they would undo the change at the next load."""
        if wanted == known:
            return

        def loaded(state: dict[str, Any]) -> list[object]:
            form = dump(load(state, type(self.value)))
            return [form.get(key) for key in known]

        expected = loaded(known)
        with contextlib.suppress(Mismatch):
            if loaded(wanted) == expected:
                return
        for name in wanted.keys() - known.keys():
            if loaded(known | {name: wanted[name]}) != expected:
                del wanted[name]
        for key, actual, intended in zip(known, loaded(wanted), expected, strict=True):
            if actual != intended:
                raise Mismatch((key,), "a validator would overwrite it from a stored field that the model lacks")

    def _drop_stale_details(self, wanted: dict[str, Any], form: dict[str, Any]) -> None:
        """Remove the details of a value that was replaced. Those of a container may belong to its undeclared fields."""
        if isinstance(form, DumpedModel):
            for name, field in form.detail_names().items():
                if name in wanted and name not in form:
                    item = wanted.get(field, ...)
                    if item != self._seen.get(field, ...) and not isinstance(item, list | dict):
                        del wanted[name]

    def _copy(self, data: dict[str, Any]) -> dict[str, Any]:
        return encode_and_copy(self._key, data)[1]

    def _dump(self) -> dict[str, Any]:
        try:
            form = dump(self.value)
        except Mismatch as error:
            raise self._invalid(error) from None
        if not isinstance(form, dict):
            raise self._invalid(Mismatch((), "a state must be a JSON object"))
        return form

    def _invalid(self, error: Mismatch) -> UserError:
        return unsaved(StateMismatch, f"the record {self._key} cannot be saved as {type(self.value).__name__}: {error}")
