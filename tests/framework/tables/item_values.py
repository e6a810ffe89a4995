"""The values of the table `m` in `simulated_tables`, and which filters they match. This module knows nothing about synod.

A key is "m" and the two digits of a composite ID, `rack` and `slot`. Programs name values by words, as in `price=1.50`. A word
after an apostrophe is passed as text, as it would come from a URL. `level__in=0|2` has two words, and `tags=xy` has two items.
A state has the first spelling of each value, so that the checker sees no difference between equal values.
"""

import datetime as dt
import functools
import json
import operator
from decimal import Decimal
from uuid import UUID

ITEMS = "m"
NONE = "None"

VALUES = {
    "level": (("0",), ("1",), ("2",)),
    "zone": ((NONE,), ("a",), ("b",)),
    "shelf": (("0",), ("1",), ("2",)),
    "tags": (("",), ("x", "xx"), ("y",), ("xy", "yx")),
    "weight": (("0.0", "-0.0", "0"), ("1.0", "1")),
    "price": ((NONE,), ("0", "-0.00"), ("1.5", "1.50"), ("100", "1E+2", "100.0")),
    "at": (("01T23:00Z", "02T01:00+02:00"), ("02T00:00Z", "01T19:00-05:00")),
    "token": ((NONE,), ("a", "A"), ("b", "B")),
    "note": (("0",), ("1",)),
}
"""The values of each field in ascending order, each with its spellings."""

DEFAULTS = {name: values[0][0] for name, values in VALUES.items()} | {"level": "1"}

GROUPED = ("level", "zone", "tags", "token", "note")
"""Fields that `count_by` takes. The last one has no index in the current release."""

_TEXTS = {"at": "2030-01-{}".format, "token": lambda word: "-".join(word * size for size in (8, 4, 4, 4, 12))}
_TYPES = {"zone": str, "tags": list, "price": Decimal, "at": dt.datetime.fromisoformat, "token": UUID}
_RANGES = {"lt": operator.lt, "lte": operator.le, "gt": operator.gt, "gte": operator.ge}


def text_of(name: str, word: str) -> str | None:
    return None if word == NONE else _TEXTS.get(name, str)(word)


def value_of(name: str, word: str) -> object:
    if word.startswith("'"):
        return text_of(name, word[1:])
    return None if word == NONE else _TYPES.get(name, json.loads)(text_of(name, word))


def first_spelling(name: str, value: object) -> str:
    """Return the word for a value that Python finds equal."""
    comparable = set if name == "tags" else lambda value: value
    [word] = [word for word, *_ in VALUES[name] if comparable(value_of(name, word)) == comparable(value)]
    return word


def state_of(words: dict[str, str], by: int) -> str:
    """`by` is the number of the transaction that wrote the record."""
    return " ".join([*(f"{name}={first_spelling(name, value_of(name, words[name]))}" for name in VALUES), f"by={by}"])


def words_of(state: str) -> dict[str, str]:
    return dict(pair.split("=") for pair in state.split())


def groups_of(state: str, name: str) -> set[object]:
    """Return the groups in which `count_by` counts a record."""
    value = value_of(name, words_of(state)[name])
    return set(value) if name == "tags" else {value}


def argument_of(condition: str) -> tuple[str, object]:
    """Return the keyword and the value that a query gets for a filter such as `level__lt=2`."""
    keyword, word = condition.split("=")
    name, _, suffix = keyword.partition("__")
    match suffix:
        case "in":
            return keyword, [value_of(name, one) for one in word.split("|")]
        case "isnull":
            return keyword, word == "True"
        case "contains":
            return keyword, word
    return keyword, value_of(name, word)


@functools.lru_cache(4096)
def matches(key: str, state: str, condition: str) -> bool:
    """Return whether a record passes a filter, by Python's comparisons."""
    keyword, given = argument_of(condition.replace("'", ""))
    name, _, suffix = keyword.partition("__")
    value = value_of(name, (words_of(state) | {"rack": key[1], "slot": key[2]})[name])
    match suffix:
        case "":
            return value == given
        case "ne":
            return value != given
        case "in":
            return value in given
        case "isnull":
            return (value is None) == given
        case "contains":
            return given in value
    return value is not None and _RANGES[suffix](value, given)
