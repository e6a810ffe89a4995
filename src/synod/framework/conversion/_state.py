"""Converts a whole state. The details of the field `due` are stored beside it, as `due.details`.

To a class without that field, the details are an unknown field, which it keeps. A class that forbids or
exposes unknown fields therefore gets no details, and a warning instead.
"""

# ruff: noqa: ANN401 -- a value can have any type

from typing import Any

from synod.framework.conversion import _dump, _load

from ._details import Details, details_of, with_details
from ._dump import DETAILS_SUFFIX, PLAIN, DumpedModel, Place, is_model, spellings
from ._native import native_codec
from ._round_trip import checked_form, reject_non_finite


def dump(value: Any, place: Place = ()) -> Any:
    """Return the JSON form of a state.

    Raises:
        Mismatch: a part of the value has no JSON form.
    """
    form = _dump.dump(value, place)
    if isinstance(form, DumpedModel):
        form.update(_details(value))
    return form


def dump_with_serializers(value: Any) -> Any:
    """Return the JSON form of a state in which pydantic writes each field. A save uses that where a field needs it."""
    return _dump.dump(value, with_serializers=True)


def load(form: Any, kind: Any, place: Place = ()) -> Any:
    """Return a state that shares nothing with its JSON form. Models ignore fields that they do not know.

    Raises:
        Mismatch: the JSON does not fit the type, or the type is not supported.
    """
    details = {}
    if isinstance(form, dict) and is_model(kind):
        keys = [name + DETAILS_SUFFIX for names in spellings(kind).values() for name in names]
        details = {key: form[key] for key in keys if isinstance(form.get(key), dict)}
        form = {key: item for key, item in form.items() if key not in details}
    return _restore(_load.load(form, kind, place), details)


def try_load_text(text: str, kind: type) -> Any:
    """Return a state straight from its JSON text, which saves four conversions. After None, use `load`."""
    if native_codec(kind) is None or f'{DETAILS_SUFFIX}"' in text:
        return None
    try:
        return _load.validators(kind)[0](text)
    except Exception:  # noqa: BLE001 -- a validator may raise anything
        return None


def checked_dump(value: object, kind: object, place: Place = (), *, before: object = None) -> Any:
    """Return a JSON form from which `load` rebuilds a state, and warn about each field that would come back changed.

    `before` is the form of the state when it was loaded. Only its times may have ceased to be in the future.

    Raises:
        Mismatch: the value does not fit the type, or would come back as something else.
    """
    plain = _dump.dump(value, place)
    details = _details(value)
    form = checked_form(
        value, plain, kind, place, owner=kind, restore=lambda loaded: _restore(loaded, details), before=before
    )
    reject_non_finite(form, place)
    if details:
        form.update(details)
    return form


def _details(value: object) -> dict[str, Details]:
    kind: Any = type(value)
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    if (
        not is_model(kind)
        or getattr(kind, "__pydantic_root_model__", False)
        or config.get("extra") in ("allow", "forbid")
    ):
        return {}
    return {
        key + DETAILS_SUFFIX: details
        for key, (*_, name) in spellings(kind).items()
        if type(item := getattr(value, name, None)) not in PLAIN and (details := details_of(item, kind, name))
    }


def _restore(value: Any, details: dict[str, Details]) -> Any:
    kind: Any = type(value)
    if is_model(kind):
        for names in spellings(kind).values():
            if type(old := getattr(value, names[-1], None)) not in PLAIN:
                own = next((details[name + DETAILS_SUFFIX] for name in names if name + DETAILS_SUFFIX in details), {})
                if (new := with_details(old, kind, names[-1], own)) is not old:
                    object.__setattr__(value, names[-1], new)
    return value
