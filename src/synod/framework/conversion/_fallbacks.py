"""Tells a validator's conversion, such as a slug, from its fallback, such as "en" for any unknown language.

A lookup that followed a fallback would find, and perhaps delete, the records of another value. So the validator is asked about
values that have the form of the caller's value, but are clearly different. If they give the same result, it is a fallback.

    the caller's value             the other values
    -----------------------------  ---------------------------------------------------------------------------------
    a number, date or duration     one that is as far beyond it, seen from the result, as the field accepts
    text                           other letters and digits in the same places. If the field rejects those, as with a
                                   fixed prefix, one part is changed at a time
"""

# ruff: noqa: ANN401 -- a value can have any type

from __future__ import annotations

import contextlib
import datetime as dt
import enum
import re
import string
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Any, Final

from ._dump import dump

Convert = Callable[[Any], object]

_NONSENSE: Final = ("", "\ue000")  # a character for private use, which is neither a letter nor a digit
_WORD: Final = re.compile(r"\d+|[^\W\d_]+")
_WORDS_MAX: Final = 12
_SHIFTS: Final = (1, -1, 3)
"""There are several, because one may happen to give a value that the validator knows."""

_ALPHABETS: Final = (string.digits, "abcdef", "ABCDEF", string.ascii_lowercase[6:], string.ascii_uppercase[6:])
"""A character stays in its alphabet, so that hexadecimal text stays valid."""

_STEPS: Final = (10**15 + 37, 10**9 + 7, 1_000_003, 10_007, 1009, 101, 31, 11, 3, 1, 0.3, 0.11, 0.03)
"""How far other values lie beyond a number, or beyond a time in days. They are not round, because a validator may take a remainder."""


class Verdict(enum.Enum):
    """What a validator's result is. The last two mean that the field rejects the other values."""

    CONVERSION = enum.auto()
    FALLBACK = enum.auto()
    PERHAPS_CONVERSION = enum.auto()
    PERHAPS_FALLBACK = enum.auto()


def judge(convert: Convert, given: object, result: object, *, choices: list[object]) -> Verdict:
    """Judge what a field has made of a value. `choices` are the JSON forms of its enum or its `Literal`, if it has any."""
    form, text = dump(result), str(dump(given))
    if str(form).lower() == text.strip().lower() != "":
        return Verdict.CONVERSION
    if form is None or form in _results(convert, _NONSENSE):
        return Verdict.FALLBACK
    if dump(given) in choices:
        others = [choice for choice in choices if choice not in (dump(given), form)]
        return Verdict.FALLBACK if form in _results(convert, others) else Verdict.PERHAPS_FALLBACK
    if (quantities := _quantities(given, result)) is None:
        return _judge_text(convert, text, form)
    if quantities[0] == quantities[1]:
        return Verdict.CONVERSION
    if (other := next(_results(convert, _further_out(given, *quantities)), ...)) is ...:
        return Verdict.PERHAPS_FALLBACK
    return Verdict.FALLBACK if other == form else Verdict.CONVERSION


def _results(convert: Convert, values: Iterable[object]) -> Iterator[object]:
    """Yield the JSON form of the result for each value that the field accepts."""
    for value in values:
        with contextlib.suppress(Exception):  # a validator may raise anything
            yield dump(convert(value))


def _quantities(given: Any, result: Any) -> tuple[Any, Any] | None:
    """Return both values in a type that can be subtracted, if there is one. The caller's may be text from a URL."""
    with contextlib.suppress(ValueError, ArithmeticError):
        if isinstance(result, dt.date):
            start, end = (dt.datetime.fromisoformat(str(one)) for one in (given, result))
            return start, end if start.tzinfo and end.tzinfo else end.replace(tzinfo=start.tzinfo)
        if isinstance(result, dt.timedelta) and isinstance(given, dt.timedelta):
            return given, result
        if isinstance(result, Decimal) or type(dump(result)) in (int, float):
            return Decimal(str(dump(given))), Decimal(str(dump(result)))
    return None


def _further_out(given: Any, start: Any, end: Any) -> Iterator[object]:
    """Yield values of the caller's type that lie beyond the caller's value, the farthest first."""
    for step in _STEPS:
        with contextlib.suppress(OverflowError):
            size = Decimal(str(step)) if isinstance(start, Decimal) else dt.timedelta(days=step)
            if (other := _like(given, start + size if start > end else start - size)) != given:
                yield other


def _like(given: object, quantity: Any) -> object:
    if isinstance(quantity, dt.datetime) and ":" not in str(given):
        quantity = quantity.date()
    if isinstance(given, str):
        return str(dump(quantity))
    if isinstance(given, int):
        return round(quantity)
    return float(quantity) if isinstance(given, float) else quantity


def _judge_text(convert: Convert, text: str, form: object) -> Verdict:
    if results := [*_results(convert, {_shifted(text, shift) for shift in _SHIFTS} - {text})]:
        return Verdict.FALLBACK if form in results else Verdict.CONVERSION
    given_words, words = _WORD.findall(text.casefold()), _WORD.findall(str(form).casefold())
    if "".join(given_words) == "".join(words) != "":  # as for a number with a checksum, whose spaces are removed
        return Verdict.CONVERSION
    variants = [
        text[: word.start()] + _shifted(word[0], shift) + text[word.end() :]
        for word in [*_WORD.finditer(text)][-_WORDS_MAX:]
        for shift in _SHIFTS
    ]
    middle = len(text) // 2  # a prefix may be a part of a word, as in a phone number
    variants += [text[:middle] + _shifted(text[middle:], shift) for shift in _SHIFTS]
    results = [*_results(convert, variants)]
    if len(set(map(repr, results)) - {repr(form)}) > 1:  # one may be a value that the validator knows
        return Verdict.CONVERSION
    is_shortened = set(words) <= set(given_words)  # as "en" for "en-US"
    return Verdict.FALLBACK if form in results and not is_shortened else Verdict.PERHAPS_CONVERSION


def _shifted(text: str, shift: int) -> str:
    """Replace each letter and digit, and each symbol of a text that has neither."""
    if not _WORD.search(text):
        return "".join(chr(abs(ord(char) + shift)) for char in text)
    return "".join(_neighbor(char, shift) if char.isalnum() else char for char in text)


def _neighbor(char: str, shift: int) -> str:
    for alphabet in _ALPHABETS:
        if char in alphabet:
            return alphabet[(alphabet.index(char) + shift) % len(alphabet)]
    return chr(ord(char) + 8 * shift)  # the next few may be the same letter in another case, or with another accent
