"""A stored call as operators see it: with short arguments, and without secrets.

hidden                                           known from
-----------------------------------------------  ------------------------------------------------
a `SecretStr`, or a field with `repr=False`      `FunctionRecord`
all text of a converted argument, except times   the lack of that record for the function
a password, a token, a card and the like         the name of the parameter, field or dict key
credentials and the query of a URL, a token      the text itself

Arguments are also part of a call's key, and its error may quote them, so what is hidden in the arguments is hidden there too.
"""

import itertools
import json
import re
from typing import Any, Final

from ._functions import FunctionRecord
from ._stored_calls import CallFields

HIDDEN: Final = "***"

_TYPED: Final = ".typed"
_ITEMS_MAX: Final = 20
_DEPTH_MAX: Final = 4
_VALUE_CHARS_MAX: Final = 100
_LINE_CHARS_MAX: Final = 300
_QUOTED_CHARS_MIN: Final = 3
"""A shorter value is not looked for in an error, where it would match by chance."""

_SECRET_NAME: Final = re.compile(
    r"passw|passphrase|passcode|secret|token|credential|authoriz|cookie|signature|bearer|private"
    r"|(api|access|signing|encryption|license|session)_?key"
    r"|(?<![a-z])(pass|pwd|pin|otp|auth|jwt|dsn|card|cvv|cvc|iban|ssn)s?(?![a-z])"
)
_SECRET_TEXT: Final = re.compile(
    r"(?<=://)[^/\s]*(?=@)|(?<=[?#])[^\s=?#]*=\S*|(?<=Bearer )\S+|(?<=Basic )[\w+/=]{12,}|\beyJ[\w.-]+|\b[sr]k[_-][\w-]{8,}"
    r"|-----BEGIN(?s:.*)"
)
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d(T[\d:.+-]+)?")


def shown_call(call: CallFields, record: FunctionRecord) -> CallFields:
    """Return a call for a list or a log."""
    secrets, typed = record.secrets_of(call.function), call.arguments.get(_TYPED)
    hidden: list[object] = []

    def hide(value: object) -> str:
        hidden.append(value)
        return HIDDEN

    def member(name: str, value: object, depth: int, *, hides_text: bool) -> object:
        words = re.sub(r"(?<=[a-z])(?=[A-Z])|-", "_", name).lower()
        if name in (secrets or ()) or _SECRET_NAME.search(words):
            return hide(value)
        return shown(value, depth, hides_text=hides_text)

    def shown(value: object, depth: int, *, hides_text: bool) -> object:
        if isinstance(value, str):
            if hides_text and not _TIME.fullmatch(value):
                return hide(value)
            return _cut(_SECRET_TEXT.sub(lambda found: hide(found[0]), value[:1000]))
        if not isinstance(value, dict | list):
            return value
        if depth == _DEPTH_MAX:
            return "..."
        if isinstance(value, dict):
            items = itertools.islice(value.items(), _ITEMS_MAX)
            return {_cut(name): member(name, item, depth + 1, hides_text=hides_text) for name, item in items}
        if len(value) == 2 and isinstance(value[0], str):  # perhaps a header and its value
            first = shown(value[0], depth + 1, hides_text=hides_text)
            return [first, member(value[0], value[1], depth + 1, hides_text=hides_text)]
        return [shown(item, depth + 1, hides_text=hides_text) for item in value[:_ITEMS_MAX]]

    arguments: dict[str, Any] = {}
    public_parts: set[str] = set()
    for name, value in call.arguments.items():
        if name != _TYPED:
            count, is_unknown = len(hidden), secrets is None and isinstance(typed, list) and name in typed
            arguments[_cut(name)] = member(name, value, 0, hides_text=is_unknown)
            if len(hidden) == count:
                public_parts.update(str(value).split("/"), [str(value).replace("/", "%2F")])
    if not hidden:
        return call._replace(arguments=arguments)
    # The record does not say which argument a part of the key is, so a part stays only if a shown argument explains it.
    parts = [part if part in public_parts else hide(part) for part in call.to.split("/")[1:]]
    return CallFields("/".join([call.function, *parts]), arguments, call.failures, _without(call.error, hidden))


def _without(text: str, hidden: list[object]) -> str:
    """Return a text in which the values, and those inside them, are hidden."""
    quoted: set[str] = set()
    while text and hidden:
        value = hidden.pop()
        if isinstance(value, dict | list):
            hidden += value.values() if isinstance(value, dict) else value
        elif value is not None and not isinstance(value, bool) and len(str(value)) >= _QUOTED_CHARS_MIN:
            quoted.update([str(value), repr(value).strip("'\"")])
    for secret in sorted(filter(None, quoted), key=len, reverse=True):
        text = text.replace(secret, HIDDEN)
    return text


def arguments_text(shown: dict[str, Any]) -> str:
    """Return the arguments of `shown_call` as one line, in which a long argument leaves space for the others."""
    share = max(_LINE_CHARS_MAX // max(len(shown), 1), 40)
    parts = (_cut(f"{name}={json.dumps(value, ensure_ascii=False)}", share) for name, value in shown.items())
    return _cut(", ".join(parts), 2 * _LINE_CHARS_MAX).encode(errors="replace").decode()


def _cut(text: str, chars_max: int = _VALUE_CHARS_MAX) -> str:
    return text if len(text) <= chars_max else f"{text[: chars_max - 3]}..."
