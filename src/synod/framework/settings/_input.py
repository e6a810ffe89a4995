"""Turn the names and values that users write into those that the cell stores, guided by the shape of their class."""

import difflib
import json
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from typing import Any, Final

from synod.base import shortened
from synod.formats.settings import paths
from synod.framework.conversion import JSON_OBJECTS

from ._errors import Invalid
from ._shape import ANY, Shape, child, items, kinds

_NAME_PARTS_MAX: Final = 64
"""Resolving a dotted name takes cubic time."""

_MEANT_AS_JSON: Final = re.compile(
    r"""\{\s*(["'}\u201c]|//|/\*|\#|[\w-]+\s*:(\s|.*\}\s*$)|$)"""
    r"""|\[\s*(["'{\u201c]|//|/\*|\[\W|\[\d|[^\],]*,[^\]]*\]?\s*$|[-\d.\s]*$|(NaN|-?Infinity)\s*\])""",
    re.DOTALL,
)
"""Matches the start of a broken object or list, but not text such as `[SALE] 50% off` or `{name} has joined`."""

FORCE: Final = "force the change (--force, force=True, or the checkbox on the dashboard)"


@dataclass(frozen=True, slots=True)
class Typed:
    """A value as a user typed it. The field's type decides whether it is read as a string or as JSON.

    These are the rules that `synod settings set` uses.

    A `str` field gets a string, even for `50`, `1.10` or `NO`, and a JSON string loses its quotes. A `Decimal` keeps
    all of its digits. A list, a dictionary or a model is read as JSON, and malformed JSON is rejected. The same applies
    to values from the dashboard or a YAML file.

    If the type is `Any`, or unknown because no instance has ever run, the value is JSON if possible, and otherwise a
    string. Malformed JSON and numbers that would be rounded are then rejected. To store such a value as a string, quote
    it as JSON: `banner='"50"'`.

    Example:
        ```python
        await shop.change({"discount": Typed("10"), "banner": Typed("10")})  # a number and a string
        ```

    Attributes:
        text: What the user typed, such as `10`, `Hello` or `{"requests": 80}`.
    """

    text: str


@dataclass(frozen=True, slots=True)
class Scalar:
    """An unquoted value whose meaning depends on the field: `1.10` may be a float, a Decimal or a version."""

    text: str
    value: object


def number(text: str) -> Scalar:
    """Return a number with a fraction or an exponent, without rounding it."""
    try:
        return Scalar(text, Decimal(text.replace("_", "")))
    except InvalidOperation:
        raise ValueError(f"{text} is not a valid number") from None


def unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return a dictionary, but raise ValueError instead of dropping the first of two equal keys."""
    found: dict[str, Any] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"the key {key!r} appears twice")
        found[key] = value
    return found


def parse_json(text: str) -> object:
    """Parse strict JSON, and keep the digits of its numbers.

    Raises:
        ValueError: the text is not JSON.
    """

    def reject(constant: str) -> None:
        raise ValueError(f"{constant} is not a JSON number")

    try:
        return json.loads(text, parse_float=number, parse_constant=reject, object_pairs_hook=unique)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


class InputReader:
    """Reads names and values for one class, and collects the names that the class does not know.

    Args:
        shape: of the class, or `ANY` if it is not known.
        force: accept doubtful values: round long numbers, and store broken JSON as text.

    Attributes:
        unknown: for each unknown dotted name, the most similar known name, or "".
    """

    def __init__(self, shape: Shape, *, force: bool = False) -> None:
        self._shape = shape
        self._force = force
        self.unknown: dict[str, str] = {}

    def read(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return JSON values by stored name.

        Raises:
            Invalid: a value cannot be read, or two names refer to the same setting.
        """
        found: dict[str, Any] = {}
        for given, value in values.items():
            name, shape = self.name(given)
            if name in found:
                raise Invalid(f"{paths.dotted(name)} is set twice, under different spellings. Nothing was published.")
            try:
                found[name] = self.value(value, shape, paths.dotted(name))
            except RecursionError:
                raise Invalid(f"the value of {given} is nested too deeply. Nothing was published.") from None
        return found

    def name(self, given: str) -> tuple[str, Shape]:
        """Return the stored name and the shape for a field, an alias or a dotted name."""
        given = str(given)
        is_pointer = given.startswith("/")
        left = list(paths.split(given) if is_pointer else given.split("."))
        if len(left) > _NAME_PARTS_MAX:
            raise Invalid(f"the name {shortened(given)} has more than {_NAME_PARTS_MAX} parts. Nothing was published.")
        shape, parts = self._shape, list[str]()
        while left:
            count = 1 if is_pointer else _parts_of_key(shape, left)
            key, left = ".".join(left[:count]), left[count:]
            if key.isdecimal() and "list" in kinds(shape):
                shape = items(shape)
            else:
                key, shape = self._child(shape, key, ".".join(parts))
            parts.append(key)
        return paths.join(tuple(parts)), shape

    def value(self, value: object, shape: Shape, name: str) -> Any:  # noqa: ANN401 -- any JSON value
        """Return the JSON value for the setting with this dotted name."""
        if isinstance(value, Typed):
            value = self._parse(value.text, shape, name)
        if isinstance(value, Scalar):
            return self._scalar(value, shape, name)
        if isinstance(value, list | tuple):
            return [self.value(one, items(shape) or ANY, f"{name}.{index}") for index, one in enumerate(value)]
        if not isinstance(value, JSON_OBJECTS):
            return value
        found = {}
        for given, one in value.items():
            key, inner = self._child(shape if "object" in kinds(shape) else ANY, given, name)
            if key in found:
                raise Invalid(f"{name}.{key} is set twice, under different spellings. Nothing was published.")
            found[key] = self.value(one, inner, f"{name}.{key}")
        return found

    def check(self, owner: str, *, outcome: str = f"Nothing was published. For a future build, {FORCE}") -> None:
        """Raise Invalid if a name was unknown. `owner` says whose fields were compared."""
        if self.unknown:
            names = (f"{name!r}{near and f' (did you mean {near!r}?)'}" for name, near in self.unknown.items())
            raise Invalid(f"{owner} has no field {', '.join(names)}. {outcome}.")

    def _child(self, shape: Shape, key: str, outer: str) -> tuple[str, Shape]:
        key, inner = child(shape, key)
        if not inner:
            prefix = outer and f"{outer}."
            known = {one.lower(): one for node in shape for one in (*node.aliases, *node.fields)}
            nested = {
                one.lower(): f"{group}.{one}"
                for node in shape
                for group, below in reversed(node.fields.items())
                for option in below
                for one in option.fields
            }
            candidates = nested | known
            near = difflib.get_close_matches(str(key).lower(), candidates, n=1)
            self.unknown[f"{prefix}{key}"] = prefix + candidates[near[0]] if near else ""
        return key, inner or ANY

    def _parse(self, text: str, shape: Shape, name: str) -> object:
        allowed, bare = kinds(shape), text.lstrip("\ufeff").strip()
        try:
            value = parse_json(bare)
        except ValueError as error:
            may_be_text = allowed & {"text", "other", "secret"} or ("any" in allowed and not _MEANT_AS_JSON.match(bare))
            if bare.startswith(("{", "[")) and not may_be_text and not self._force:
                raise Invalid(
                    f"the value of {name} is not valid JSON ({error}). Nothing was published. Correct it or, if it is "
                    f"meant as text, write it as a JSON string or {FORCE}."
                ) from None
            return text
        if allowed <= {"text", "null"} and not isinstance(value, str) and (value is not None or "null" not in allowed):
            return text
        return value

    def _scalar(self, scalar: Scalar, shape: Shape, name: str) -> object:
        allowed, value = kinds(shape), scalar.value
        if allowed <= {"text", "null"}:
            return scalar.text
        if isinstance(value, bool) and "text" in allowed and not allowed & {"bool", "any"}:
            return scalar.text
        if not isinstance(value, Decimal):
            return value
        rounded = float(value)
        is_exact = Decimal(repr(rounded)) == value
        if "decimal" in allowed and not ("float" in allowed and is_exact):
            return str(value)  # JSON readers round numbers, but not strings
        if not math.isfinite(rounded):
            return scalar.text
        if "int" in allowed and "float" not in allowed and value == value.to_integral_value():
            return int(value)
        if is_exact or "float" in allowed or self._force:
            return rounded
        if "any" not in allowed:
            return scalar.text
        raise Invalid(
            f"{name} = {scalar.text} would be rounded to {rounded!r}. Nothing was published. Write it as a JSON string, "
            f'"{scalar.text}", to keep its digits, or {FORCE}'
        )


def _parts_of_key(shape: Shape, parts: list[str]) -> int:
    """Return how many of the dotted parts make up the next key, which may itself contain dots."""
    for count in range(len(parts), 0, -1):
        key = ".".join(parts[:count])
        if any(key in node.fields or key in node.aliases for node in shape):
            return count
    values = child(shape, parts[0])[1]
    is_flat = values and not kinds(values) & {"object", "list", "any"}
    return len(parts) if is_flat else 1
