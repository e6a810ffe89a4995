"""Tells a validator's conversion, such as a slug, from its fallback, such as "en" for any unknown language.

A lookup that followed a fallback would find, and perhaps delete, the records of another value. So the validator is asked about
values that have the form of the caller's value, but are clearly different. If they give the same result, it is a fallback.

    the caller's value             the other values
    -----------------------------  ---------------------------------------------------------------------------------
    a number, a time, a duration   one that is as far beyond it, seen from the result, as the field accepts. Near the
                                   end of a range, rounding looks the same, but it also moves values inside the range
    text                           other letters and digits in the same places. If the field rejects those, as with a
                                   fixed prefix, one part is changed at a time
    a member of an enum            the other members

If the field rejects all other values, an alias and a fallback look the same, and the field must declare its `Lookup`.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import datetime as dt
import enum
import re
import string
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Any, Final

from ._dump import dump

type Convert = Callable[[Any], object]

_NONSENSE: Final = ("", "\ue000")  # a character for private use, which is neither a letter nor a digit
_WORD: Final = re.compile(r"\d+|[^\W\d_]+")
_WORDS_MAX: Final = 12
_CODE_LENGTH_MAX: Final = 3
"""A field may accept only real codes, such as those of languages. Changing one letter of such a code usually finds others."""

_ANY_DAY: Final = dt.date(2000, 1, 1)
_INNER_VALUES: Final = 40
_SHIFTS: Final = (1, -1, 3)
"""There are several, because one may happen to give a value that the validator knows."""

_ALPHABETS: Final = (string.digits, "abcdef", "ABCDEF", string.ascii_lowercase[6:], string.ascii_uppercase[6:])
"""A character stays in its alphabet, so that hexadecimal text stays valid."""

_STEPS: Final = (10**15 + 37, 10**9 + 7, 1_000_003, 10_007, 1009, 101, 31, 11, 3, 1, 0.3, 0.11, 0.03)
"""How far other values lie beyond a number, or beyond a time in days. They are not round, because a validator may take a remainder."""


class Verdict(enum.Enum):
    """What a validator's result is. `UNDECIDED` means that the other values do not tell."""

    CONVERSION = enum.auto()
    FALLBACK = enum.auto()
    UNDECIDED = enum.auto()


def is_respelled(given: object, result: object) -> bool:
    """Return whether two values differ only in case, or in the whitespace around the first."""
    return str(dump(result)).lower() == str(dump(given)).strip().lower() != ""


def judge(convert: Convert, given: object, result: object, *, choices: list[object]) -> Verdict:
    """Judge what a field has made of a value. `choices` are the JSON forms of its enum or its `Literal`, if it has any."""
    form, text = dump(result), str(dump(given))
    if is_respelled(given, result):
        return Verdict.CONVERSION
    if form is None or form in _results(convert, _NONSENSE):
        return Verdict.FALLBACK
    if dump(given) in choices:
        others = [choice for choice in choices if choice not in (dump(given), form)]
        return Verdict.FALLBACK if form in _results(convert, others) else Verdict.UNDECIDED
    if (quantities := _quantities(given, result)) is None:
        return _judge_text(convert, text, form)
    return _judge_quantity(convert, given, result, *quantities)


def _results(convert: Convert, values: Iterable[object]) -> Iterator[object]:
    """Yield the JSON form of the result for each value that the field accepts."""
    for value in values:
        with contextlib.suppress(Exception):  # a validator may raise anything
            yield dump(convert(value))


def _quantities(given: Any, result: Any) -> tuple[Any, Any] | None:
    """Return both values in a type that can be subtracted, if there is one. The caller's may be text from a URL."""
    with contextlib.suppress(ValueError, ArithmeticError):
        if isinstance(result, dt.time):
            return _quantities(f"{_ANY_DAY} {given}", dt.datetime.combine(_ANY_DAY, result))
        if isinstance(result, dt.date):
            start, end = (dt.datetime.fromisoformat(str(one)) for one in (given, result))
            return start, end if start.tzinfo and end.tzinfo else end.replace(tzinfo=start.tzinfo)
        if isinstance(result, dt.timedelta) and isinstance(given, dt.timedelta):
            return given, result
        if isinstance(result, Decimal) or type(dump(result)) in (int, float):
            return Decimal(str(dump(given))), Decimal(str(dump(result)))
    return None


def _judge_quantity(convert: Convert, given: object, result: object, start: Any, end: Any) -> Verdict:
    def outcomes(offsets: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the accepted values at some distances beyond the caller's, each with its result."""
        for offset in offsets:
            with contextlib.suppress(Exception):  # a validator may raise anything
                other = _like(given, result, start + offset if start > end else start - offset)
                if other != given and (outcome := _quantities(other, convert(other))) is not None:
                    yield outcome

    if start == end:
        return Verdict.CONVERSION
    steps: list[Any] = [Decimal(str(step)) for step in _STEPS]
    if not isinstance(start, Decimal):
        steps = [dt.timedelta(days=step) for step in _STEPS if step < dt.timedelta.max.days]
    converted = (outcome for outcome in outcomes(steps) if outcome[0] != outcome[1])  # a known value says nothing
    if (farthest := next(converted, None)) is not None and farthest[1] != end:
        return Verdict.CONVERSION
    distance = abs(start - end)
    inner = outcomes(-size for size in (*steps, *(distance * count for count in range(2, _INNER_VALUES))))
    if len({moved for value, moved in inner if abs(value - moved) >= distance} - {end}) > 1:  # one is the other end
        return Verdict.CONVERSION
    return Verdict.UNDECIDED if farthest is None else Verdict.FALLBACK


def _like(given: object, result: object, quantity: Any) -> object:
    """Return a quantity in the type of the caller's value."""
    if isinstance(result, dt.time):
        if quantity.date() != _ANY_DAY:
            raise OverflowError
        quantity = quantity.timetz()
    elif isinstance(quantity, dt.datetime) and ":" not in str(given):
        quantity = quantity.date()
    if isinstance(given, str):
        return str(dump(quantity))
    if isinstance(given, int):
        return round(quantity)
    return float(quantity) if isinstance(given, float) else quantity


def _judge_text(convert: Convert, text: str, form: object) -> Verdict:
    places, words = [*_WORD.finditer(text)], _WORD.findall(str(form).casefold())
    given_words = [place[0].casefold() for place in places]
    if len(words) == len(given_words) > 1:  # one word may have a fallback of its own, as in "en-CA" for "fr-CA"
        replaced = [place.span() for place, word in zip(places, words, strict=True) if place[0].casefold() != word]
        if form in _results(convert, _variants(text, replaced)):
            kept = [place.span() for place in places if place.span() not in replaced]
            is_constant = all(result == form for result in _results(convert, _variants(text, kept)))
            return Verdict.FALLBACK if is_constant else Verdict.UNDECIDED
    if results := [*_results(convert, _variants(text, [(0, len(text))]))]:
        if form in results and words == given_words[:1] != []:  # "en" for "en-US", and for unknown languages too
            return Verdict.UNDECIDED
        return Verdict.FALLBACK if form in results else Verdict.CONVERSION
    if "".join(given_words) == "".join(words) != "":  # as for a number with a checksum, whose spaces are removed
        return Verdict.CONVERSION
    if len(text) <= _CODE_LENGTH_MAX:
        variants = _variants(text, [(at, at + 1) for at in range(len(text))], range(len(string.ascii_lowercase)))
    else:  # a fixed prefix may be a part of a word, as in a phone number
        variants = _variants(text, [*(place.span() for place in places), (len(text) // 2, len(text))])
    results = [*_results(convert, variants - {str(form)})]
    if form in results and not set(words) <= set(given_words):  # unlike "en" for "en-US"
        return Verdict.FALLBACK
    if len({*map(repr, results)} - {repr(form)}) > 1:
        return Verdict.CONVERSION
    return Verdict.UNDECIDED  # the field rejects unknown values, as beside an alias


def _variants(text: str, parts: list[tuple[int, int]], shifts: Iterable[int] = _SHIFTS) -> set[str]:
    """Return other texts, each of which differs in one of these parts."""
    return {
        text[:start] + _shifted(text[start:end], shift) + text[end:]
        for start, end in parts[-_WORDS_MAX:]
        for shift in shifts
    } - {text}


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
