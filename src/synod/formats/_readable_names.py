"""Shows percent-encoded keys and namespaces to operators, in a form that commands can turn back into the stored name.

A slash, a percent sign, a leading dot, white space and unprintable characters stay encoded. So a readable name is one word
and one component of a path, and stands for exactly one stored name. The dashboard's `names.js` follows the same rule.
"""

import re
from typing import Final
from urllib.parse import quote, unquote

_STORED: Final = re.compile(r"[\w.~%/-]+", re.ASCII)
_CHARACTER: Final = re.compile(r"%[0-7][0-9A-F]|%[C-F][0-9A-F](?:%[89AB][0-9A-F])+")
"""The escapes of one character in UTF-8."""

_KEY_LOCK: Final = re.compile(r"(.*/locks/)([^/]+/[^/]+)")
"""`/locks/NAMESPACE/KEY`, below any chroot."""


def readable_lock_path(path: str) -> str:
    """Decode the path of a key's lock. Any other path is returned as it is."""
    parts = _KEY_LOCK.fullmatch(path)
    return parts[1] + _readable(parts[2]) if parts else path


def stored_lock_path(path: str) -> str:
    """Reverse `readable_lock_path`."""
    parts = _KEY_LOCK.fullmatch(path)
    return parts[1] + stored_name(parts[2]) if parts else path


def readable_state_name(name: str) -> str:
    """Decode `system:NAMESPACE`. The name of a service is returned as it is."""
    kind, colon, namespace = name.partition(":")
    return kind + colon + _readable(namespace) if kind == "system" else name


def stored_name(readable: str) -> str:
    """Encode the characters that were decoded for display."""
    return quote(readable, safe="%/", errors="surrogateescape")


def _readable(stored: str) -> str:
    return _CHARACTER.sub(_decoded, stored) if _STORED.fullmatch(stored) else stored


def _decoded(escapes: re.Match[str]) -> str:
    character = unquote(escapes[0], errors="surrogateescape")  # invalid UTF-8 becomes unprintable
    if not character.isprintable() or character == " " or _STORED.fullmatch(character):
        return escapes[0]
    return character
