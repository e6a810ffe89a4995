"""Gives each value of a typed path parameter one canonical spelling, so that `/orders/5` and `/orders/05` have the same key.

The framework's own parser decides which spellings mean the same value. The canonical spelling is the usual one (`5`, a
lowercase UUID with hyphens, an ISO date), so the keys of requests that use it are the plain text of their path.

The canonical spellings are a stored format: instances of all versions must produce the same ones.

    type                             spelling in the key
    -------------------------------  ------------------------------------------------------------
    `int`, `float`, `Decimal`        plain digits without unnecessary zeros: `5`, `1.5`
    `bool`                           `true` or `false`
    `date`, `time`, `datetime`       ISO 8601; a `datetime` with a time zone is converted to UTC
    an enum                          its value
    a validator, a custom converter  the result as a string, if it parses to the same value again
"""

import re
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple
from uuid import UUID

from synod.framework.conversion import text_of

_USUAL_INT: Final = re.compile("[1-9][0-9]*")
_USUAL_UUID: Final = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class ParameterParser(NamedTuple):
    """How a route reads one path parameter.

    Args:
        name: describes the type. Parsers with the same name are interchangeable.
        parse: returns the value of a text, and raises any exception if the route rejects the text.
        spell: returns the canonical text of a value.
        is_usual: recognizes texts that are canonical already, which saves parsing them.
        is_pure: whether `parse` depends on the text alone. An application's validator may ask a database.
    """

    name: str
    parse: Callable[[str], object]
    spell: Callable[[Any], object] = text_of
    is_usual: Callable[[str], object] | None = None
    is_pure: bool = False

    def rejects(self, text: str) -> bool:
        """Return whether the route certainly rejects a text."""
        try:
            if self.is_pure:
                self.parse(text)
        except Exception:  # noqa: BLE001 -- each framework has its own
            return True
        return False

    def canonical(self, text: str) -> str:
        """Return the canonical spelling of a text, or the text itself if the route would reject it."""
        if self.is_usual is not None and self.is_usual(text):
            return text
        try:
            value = self.parse(text)
            spelled = str(self.spell(value))
            if spelled == text or not spelled:
                return text
            # A validator may decode an id, such as `ord_17` to 17. Then `17` is not a spelling of that id.
            again = self.parse(spelled)
            is_same = again == value or (again != again and value != value)  # NaN differs from itself
        except Exception:  # noqa: BLE001 -- the application's validators may raise anything, and it will report that itself
            return text
        return spelled if is_same else text


def of_type(name: str, parse: Callable[[str], object], kind: object) -> ParameterParser:
    """Return the parser for a type that no validator of the application modifies."""
    usual = _USUAL_INT if kind is int else _USUAL_UUID if kind is UUID else None
    return ParameterParser(
        name, parse, is_usual=None if usual is None else usual.fullmatch, is_pure=isinstance(kind, type)
    )


def _uuid(text: str) -> UUID:
    return UUID(text.removesuffix("\n"))  # the regular expression of a route ends with `$`, which accepts a line end


BY_TYPE: Final = {
    "int": of_type("int", int, int),
    "float": ParameterParser("float", float, is_pure=True),
    "uuid": of_type("uuid", _uuid, UUID),
}
"""The parsers for the types that a template can declare, as in `{order_id:int}`."""


def converter(name: str, regex: str, parse: Callable[[str], object], spell: Callable[[Any], object]) -> ParameterParser:
    """Return the parser for an application's own path converter, in Starlette or Django."""
    accepts = re.compile(f"({regex})$").match

    def checked(text: str) -> object:
        found = accepts(text)
        if found is None:
            raise ValueError(text)
        return parse(found[1])

    return ParameterParser(name, checked, spell)


def speller(parsers: Iterable[ParameterParser]) -> Callable[[str], str]:
    """Combine the parsers of all routes that share a key: texts that any of them reads as one value get one spelling."""
    distinct = {parser.name: parser for parser in parsers}.values()
    ordered = sorted(distinct, key=lambda parser: "uuid" not in parser.name.lower())  # a UUID may consist of digits
    if len(ordered) == 1:
        return ordered[0].canonical

    def spell(text: str) -> str:
        for parser in ordered:
            text = parser.canonical(text)
        return text

    return spell
