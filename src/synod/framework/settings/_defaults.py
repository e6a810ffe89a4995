"""Default values: keep generated defaults stable, and change one value inside a group without resetting the others."""

import typing
from collections.abc import Iterator, Mapping
from typing import Any

from synod.formats.settings import paths
from synod.framework.conversion import JSON_OBJECTS, ClassField, alternatives, class_fields

from ._errors import Invalid


class GeneratedDefaults:
    """The first result of each `default_factory`, such as a random signing key, by its path in the settings."""

    def __init__(self) -> None:
        self._first: dict[paths.Parts, Any] = {}

    def changed(self, made: object, given: Mapping[str, Any]) -> dict[paths.Parts, Any]:
        """Return the first values of those defaults that came out differently in this object, and remember new defaults.

        Args:
            made: a settings object.
            given: the input from which it was made.
        """
        found: dict[paths.Parts, Any] = {}
        for parts, owner, member in _generated(made, given, ()):
            value = getattr(owner, member.name)
            first = self._first.setdefault(_identity(parts, given), value)
            is_covered = any(parts[:end] in found for end in range(1, len(parts)))
            if not is_covered and first is not value and (first == value) is not True:
                found[parts] = first
        return found

    def default(self, parts: paths.Parts, member: ClassField) -> Any:  # noqa: ANN401 -- the value of any field
        """Return the default of a field."""
        if not member.has_factory:
            return member.default()
        if parts not in self._first:
            self._first[parts] = member.default()
        return self._first[parts]

    def assign(
        self, current: object, annotation: object, parts: paths.Parts, value: object, done: paths.Parts = ()
    ) -> Any:  # noqa: ANN401 -- as above
        """Return input for a class that equals `current`, except for one value. `current` is not modified.

        Args:
            current: input for the class, or an object of it.
            annotation: the type of `current`.
            parts: the path of the value inside `current`.
            value: the new value.
            done: the path of `current` in the settings.

        Raises:
            Invalid: the path leads through a value that is not a group.
        """
        if not parts:
            return value
        key, here, options = parts[0], (*done, parts[0]), alternatives(annotation)
        inner: Any = next((typing.get_args(one)[-1] for one in options if typing.get_args(one)), Any)
        if isinstance(current, list | tuple) and key.isdecimal() and int(key) < len(current):
            changed = list(current)
            changed[int(key)] = self.assign(current[int(key)], inner, parts[1:], value, here)
            return changed
        if class_fields(type(current)):
            options = (type(current), *options)
            current = _as_input(current)
        if not isinstance(current, Mapping | None):
            raise Invalid(f"{'.'.join(here)} cannot be set, because {'.'.join(done)} has no such entry")
        group = dict(current or {})
        stored = next((one for one in group if str(getattr(one, "value", one)) == key), key)
        member = next((one for option in options for one in class_fields(option) if key in one.keys), None)
        if member is not None:
            inner = member.annotation
            if stored not in group and len(parts) > 1:
                group[stored] = self.default(here, member)
        group[stored] = self.assign(group.get(stored), inner, parts[1:], value, here)
        return group


def restore(made: object, given: Mapping[str, Any], firsts: Mapping[paths.Parts, Any]) -> None:
    """Put the first defaults into an object that nothing else refers to yet."""
    for parts, owner, member in _generated(made, given, ()):
        if parts in firsts:
            object.__setattr__(owner, member.name, firsts[parts])  # the class may be frozen


def _generated(made: object, given: object, outer: paths.Parts) -> Iterator[tuple[paths.Parts, object, ClassField]]:
    """Yield the path, the owner and the field of each value that a `default_factory` has produced."""
    if isinstance(made, (list, tuple, *JSON_OBJECTS)) and isinstance(given, list | dict) and len(made) == len(given):
        inputs = given.items() if isinstance(given, dict) else enumerate(given)
        for value, (place, one) in zip(made.values() if isinstance(made, JSON_OBJECTS) else made, inputs, strict=True):
            if isinstance(one, list | dict):
                yield from _generated(value, one, (*outer, str(place)))
    if not isinstance(given, Mapping):
        return
    for member in class_fields(type(made)):
        parts, value = (*outer, member.keys[0]), getattr(made, member.name, None)
        key = next((key for key in (*member.keys, member.name) if key in given), None)
        if key is not None:
            yield from _generated(value, given[key], parts)
            continue
        if member.has_factory:
            yield parts, made, member
        if class_fields(type(value)):
            yield from _generated(value, dict.fromkeys(getattr(value, "model_fields_set", ())), parts)


def _identity(parts: paths.Parts, given: Any) -> paths.Parts:  # noqa: ANN401 -- input for a class
    """Return what identifies a default. Inside a list that includes the item, since another item may take its position."""
    for index, part in enumerate(parts):
        if isinstance(given, list):
            return (*parts[:index], repr(given[int(part)]), *parts[index:])
        given = given.get(part) if isinstance(given, Mapping) else None
    return parts


def _as_input(group: object) -> Any:  # noqa: ANN401 -- a dictionary, or the content of a root model
    """Return the input that produces a model or a dataclass again. Literals identify the member of a union."""
    if getattr(group, "__pydantic_root_model__", False):
        return getattr(group, "root", None)
    explicit = getattr(group, "model_fields_set", None)
    given = {
        member.keys[0]: getattr(group, member.name)
        for member in class_fields(type(group))
        if explicit is None or member.name in explicit or typing.get_origin(member.annotation) is typing.Literal
    }
    return {**(getattr(group, "model_extra", None) or {}), **given}
