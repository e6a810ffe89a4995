"""Maps a key to the path of its lock: `/locks/NAMESPACE/KEY`.

Every key has a path of valid length, and different keys have different paths. A str is treated as its UTF-8 bytes, so
`"a"` and `b"a"` are the same key, and an integer as its decimal digits, so `17` and `"17"` are too. This is deliberate:
two applications that use different types for one key must still exclude each other. A UUID is its text with hyphens.
"""

import hashlib
from typing import Final
from urllib.parse import quote_from_bytes, unquote
from uuid import UUID

from synod.base import BadArguments

Key = str | bytes | int | UUID

LOCKS: Final = "/locks"
NAMESPACE_DEFAULT: Final = "default"

MARKER: Final = "%marker-"
"""Begins the name of a child of a namespace that is no lock, but a proof of `write_many`. No key has such a name."""

KEY_TEXT_BYTES_MAX: Final = 200
"""Maximum length of a key in a path. A longer one is cut and gets a digest, so that names stay readable in a listing, and
paths far below 1 MiB."""

DIGEST_BYTES: Final = 32  # 256 bits, against collisions


def key_bytes(key: Key) -> bytes:
    """The bytes that a key stands for.

    Raises:
        BadArguments: the key has another type.
    """
    if isinstance(key, str):
        return key.encode("utf-8", "surrogatepass")
    if isinstance(key, bytes):
        return key
    if isinstance(key, int) and not isinstance(key, bool):
        return b"%d" % key
    if isinstance(key, UUID):
        return str(key).encode()
    raise BadArguments(f"a key must be an int, UUID, str or bytes, got {type(key).__name__}")


def key_name(key: Key) -> str:
    """The name of a key as one component of a path.

    Letters, digits and `_-~.` stand for themselves, everything else is %XX; the empty key is `%`, a leading dot
    is escaped (`.` and `..` are no names), and a long key is `%%`, its beginning, and its digest. Different keys
    have different names, since no escape begins with `%` and ends there or in another `%`.

    Raises:
        BadArguments: the key has another type.
    """
    raw = key_bytes(key)
    name = quote_from_bytes(raw, safe="~")
    if not name:
        return "%"
    if len(name) > KEY_TEXT_BYTES_MAX:
        digest = hashlib.blake2b(raw, digest_size=DIGEST_BYTES).hexdigest()
        return f"%%{name[: KEY_TEXT_BYTES_MAX // 2]}-{digest}"
    return f"%2E{name[1:]}" if name[0] == "." else name


def key_text(name: str) -> str:
    """The key that `key_name` gave this name, for display. A long key stays abbreviated."""
    return "" if name == "%" else unquote(name.removeprefix("%%"), errors="surrogateescape")


def lock_path(key: Key, namespace: str = NAMESPACE_DEFAULT) -> str:
    """The path of the lock on a key.

    Args:
        key: the key that a request writes.
        namespace: any text; equal keys of different namespaces have different locks.

    Raises:
        BadArguments: the key has another type.
    """
    return f"{LOCKS}/{key_name(namespace)}/{key_name(key)}"
