"""`Lookup`, with which a field declares whether its validators apply to filters and IDs."""

import contextlib
import enum
import functools
import typing
from collections.abc import Iterator

from synod.runtime.annotations import aliased_types, field_types

from ._warnings import warn_once


class Lookup(enum.Enum):
    """Declares whether a field's validators apply to the value that you look for, in an ID or a filter.

    A validator that turns "UK" into "GB" accepts another spelling, so `get("UK")` should find "GB". A validator that turns
    every unknown language into "en" has a fallback, so `delete("fr")` must not find "en". Their code can be the same.

    Without a declaration, synod tries the validator on clearly different values. If those give the same result as your value,
    synod takes the result for a fallback, and looks up your value unchanged. It also looks up your value unchanged if the
    validator would change its own result again, as a hash does. If the different values do not decide, it raises `BadQuery`.

    A lookup never runs a validator of the whole model, `__post_init__`, or a validator that reads other fields. If a validator
    rejects your value, or turns it into `None` or empty text, the lookup uses the value as it is.

    Example:
        ```python
        class Shop(BaseModel):
            country: Annotated[str, AfterValidator(country_code), synod.Lookup.VALIDATED]
            language: Annotated[str, AfterValidator(known_language), synod.Lookup.AS_GIVEN]
        ```
    """

    VALIDATED = "validated"
    """A lookup also finds what the field's validators make of your value, unless that is `None` or empty text."""

    AS_GIVEN = "as_given"
    """A lookup follows the validators only where they change the case of your value, or strip it."""


@functools.lru_cache(maxsize=4096)  # more fields than an application has
def declared_lookup(model: type, name: str) -> Lookup | None:
    """Return the declaration of a field. The last one counts, so a field can override that of a shared type."""
    parts = [*_flattened(_annotations(model, name), outer=())]
    if any(part is Lookup for part in parts):
        warn_once(model, name, "names synod.Lookup, which declares nothing. Write Lookup.VALIDATED or Lookup.AS_GIVEN")
    return next((part for part in reversed(parts) if isinstance(part, Lookup)), None)


def _annotations(model: type, name: str) -> list[object]:
    fields = getattr(model, "model_fields", None) or getattr(model, "__pydantic_fields__", {})
    if name in fields:
        return [fields[name].annotation, *fields[name].metadata]
    with contextlib.suppress(NameError, TypeError):  # loading such a class reports its annotation
        return [field_types(model, include_extras=True).get(name)]
    return []


def _flattened(parts: list[object], *, outer: tuple[object, ...]) -> Iterator[object]:
    """Yield everything that some annotations contain, in the order in which it is written."""
    for part in parts:
        if not any(part is container for container in outer):  # a type alias may refer to itself
            yield part
            yield from _flattened([*aliased_types(part), *typing.get_args(part)], outer=(*outer, part))
