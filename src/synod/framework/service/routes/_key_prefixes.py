"""Tells a prefix whose keys have no state yet from a prefix that no key can have. In doubt, a prefix is possible."""

import re
from typing import Final

from synod.framework.service.routes import _paths as paths

from ._key_table import KeyTable

_CHARACTERS: Final = {"int": "[-0-9]*", "float": "[-0-9.]*", "uuid": "[-0-9a-f]*"}


def is_possible_prefix(table: KeyTable, prefix: str) -> bool:
    """Return whether a write or a record may have a key that starts with this text. A template is not a prefix."""
    if "//" in prefix or paths.PARAMETER.search(prefix):
        return False
    return any(_fits(table, key, prefix) for key in table.key_templates())


def _fits(table: KeyTable, key: str, prefix: str) -> bool:
    templates, texts = key.split("/"), prefix.split("/")
    for at, (template, text) in enumerate(zip(templates, texts, strict=False)):
        is_unfinished = at == len(texts) - 1
        literal, brace, _ = template.partition("{")
        if is_unfinished and literal.startswith(text):
            return True
        if not (text.startswith(literal) if brace else text == literal):
            return False
        if ":path}" in template:
            return True
        if (parameter := paths.PARAMETER.fullmatch(template)) is not None:
            values = next(paths.samples(key)) | {parameter[1]: text}
            spelled = table.key_of(key, values).split("/")[at]
            is_canonical = spelled == text or (is_unfinished and len(spelled) > len(text))  # such as a year of a time
            if not (is_canonical and re.fullmatch(_CHARACTERS.get(parameter[2], "(?s).*"), text)):
                return False
    return len(texts) <= len(templates)
