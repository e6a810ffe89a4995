"""Maps a key to the path of its lock: `/locks/NAMESPACE/KEY`.

Every key has a path of valid length, and different keys have different paths. A str is treated as its UTF-8 bytes, so
`"a"` and `b"a"` are the same key. This is deliberate: two applications that use different types for one key must still
exclude each other.
"""

from __future__ import annotations

import hashlib
from typing import Final
from urllib.parse import quote_from_bytes

from synod.framework.service.transport import key_bytes

LOCKS: Final = "/locks"
NAMESPACE_DEFAULT: Final = "default"

KEY_TEXT_BYTES_MAX: Final = 200
"""Maximum length of a key in a path. A longer one is cut and gets a digest, so that names stay readable in a listing, and
paths far below 1 MiB."""

DIGEST_BYTES: Final = 32  # 256 bits, against collisions


def key_name(key: str | bytes) -> str:
    """The name of a key as one component of a path.

    Letters, digits and `_-~.` stand for themselves, everything else is %XX; the empty key is `%`, a leading dot
    is escaped (`.` and `..` are no names), and a long key is `%%`, its beginning, and its digest. Different keys
    have different names, since no escape begins with `%` and ends there or in another `%`.

    Raises:
        BadArguments: the key is neither str nor bytes.
    """
    raw = key_bytes(key)
    name = quote_from_bytes(raw, safe="~")
    if not name:
        return "%"
    if len(name) > KEY_TEXT_BYTES_MAX:
        digest = hashlib.blake2b(raw, digest_size=DIGEST_BYTES).hexdigest()
        return f"%%{name[: KEY_TEXT_BYTES_MAX // 2]}-{digest}"
    return f"%2E{name[1:]}" if name[0] == "." else name


def lock_path(key: str | bytes, namespace: str = NAMESPACE_DEFAULT) -> str:
    """The path of the lock on a key.

    Args:
        key: the key that a request writes.
        namespace: any text; equal keys of different namespaces have different locks.

    Raises:
        BadArguments: the key is neither str nor bytes.
    """
    return f"{LOCKS}/{key_name(namespace)}/{key_name(key)}"
