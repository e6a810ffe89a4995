"""Users who log in with a name and a token, and the identities that credentials prove.

A user is a znode below `USERS`, which only operators may read and write. The znode holds the identity that ACLs refer
to, and the hashes of the currently valid tokens. A removed user has no hashes. Users are therefore replicated and
included in every backup.

A token is 256 random bits, so its hash needs no salt or slow hash function, and failed attempts need no delay.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from typing import Final

from synod.core.tree import Tree

USERS: Final = b"/zookeeper/synod/users"
"""The parent is read-only for clients: only an operator can create anything here."""

USER_BYTES_MAX: Final = 256
"""Maximum length of a user's name. It stands in the session, and up to 16,384 times in an ACL that is made from it:
both must fit into a record of a snapshot."""

_IDENTITY_BYTES_MAX: Final = USER_BYTES_MAX + 29
"""Maximum length of an identity: a name, a colon, and a SHA-1 in base64. An operator may write a longer one by hand."""

_TOKEN: Final = re.compile(rb"[A-Za-z0-9_-]{43}")
"""The form of the tokens that `synod user` issues: 256 bits in base64."""


def user_record(identity: bytes, hashes: list[str]) -> bytes:
    """The value of a user's znode."""
    return b"\n".join([identity, *(one.encode() for one in hashes)])


def token_hash(token: bytes) -> str:
    """The hash that is stored in place of a token."""
    return hashlib.sha256(token).hexdigest()


def digest_identity(credentials: bytes) -> bytes | None:
    """The identity of the scheme `digest` that `name:password` proves; None when the name is too long."""
    user = credentials.partition(b":")[0]  # without a colon all of it is the user, as with ZooKeeper
    if len(user) > USER_BYTES_MAX:
        return None
    # SHA-1 is the ZooKeeper protocol's own: `user:base64(sha1(user:password))` is what ACLs hold.
    return user + b":" + base64.b64encode(hashlib.sha1(credentials, usedforsecurity=False).digest())


def proved(tree: Tree, scheme: str, credentials: bytes) -> tuple[bytes | None, bool]:
    """The identity that credentials prove, or None; and whether it is that of a user, which counts as a login."""
    if scheme != "digest":
        return None, False
    name, _, token = credentials.partition(b":")
    node = tree.nodes.get(USERS + b"/" + name) if name and b"/" not in name else None
    if node is None:
        return digest_identity(credentials), False
    identity, *hashes = (node.data or b"").split(b"\n")
    if not hashes and _TOKEN.fullmatch(token) is None:
        return digest_identity(credentials), False  # the name of a removed user is free for passwords again
    shown = token_hash(token).encode()
    is_user = len(identity) <= _IDENTITY_BYTES_MAX and any(hmac.compare_digest(shown, known) for known in hashes)
    return identity if is_user else None, is_user
