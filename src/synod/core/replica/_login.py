"""Users who log in with a name and a token, and the identities that credentials prove.

A user is a znode below `USERS`, which only operators may read and write. The znode holds the identity that ACLs refer
to, and the hashes of the currently valid tokens. A removed user has no hashes. Users are therefore replicated and
included in every backup.

The rights of a limited user are on the line of its identity, after padding.

A token is 256 random bits, so its hash needs no salt or slow hash function, and failed attempts need no delay.

While a user exists, the cell accepts no other `digest` password for that name, so a new user should have a name that no
ACL uses yet. The super user's password does not count as a login on a cell that requires credentials.

Some ZooKeeper clients, such as Patroni, can write only ACLs of the scheme `x509`. They send `name:token` with that
scheme. That is the same login, and also proves the identity `x509:user=NAME`. No certificate has such a subject, because
`user` is not a keyword of subjects.

A connection that logs in as several users gets the limits of all of them. Another token, a certificate or the super
user's password never widens its rights. A client that knows the id and password of another client's session can take
over or close that session, as in ZooKeeper, but does not get the other user's rights.
"""

import base64
import hashlib
import hmac
import re
from typing import Final

from synod.core.tree import X509_LEVEL, Tree

from ._rights import Rights, decode_rights

USERS: Final = b"/zookeeper/synod/users"
"""The parent is read-only for clients: only an operator can create anything here."""

USER_BYTES_MAX: Final = 256
"""Maximum length of a user's name. It stands in the session, and up to 16,384 times in an ACL that is made from it:
both must fit into a record of a snapshot."""

_IDENTITY_BYTES_MAX: Final = USER_BYTES_MAX + 29
"""Maximum length of an identity: a name, a colon, and a SHA-1 in base64. The rights follow after this length."""

_TOKEN: Final = re.compile(rb"[A-Za-z0-9_-]{43}")
"""The form of the tokens that `synod user` issues: 256 bits in base64."""


def user_record(identity: bytes, hashes: list[str], rights: Rights | None = None) -> bytes:
    """The value of a user's znode."""
    head = identity if rights is None else identity.ljust(_IDENTITY_BYTES_MAX) + rights.encode()
    return b"\n".join([head, *(one.encode() for one in hashes)])


def identity_in(record: bytes) -> bytes:
    """The identity in a user's record."""
    head = record.partition(b"\n")[0]
    return head if len(head) <= _IDENTITY_BYTES_MAX else head[:_IDENTITY_BYTES_MAX].rstrip(b" ")


def rights_in(record: bytes) -> Rights | None:
    """The rights in a user's record; None if the user has no limits.

    Raises:
        ValueError: this version cannot read them.
    """
    line = record.partition(b"\n")[0][_IDENTITY_BYTES_MAX:]
    return decode_rights(line) if line else None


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


class Proof:
    """What credentials prove.

    Attributes:
        identity: for ACLs of the scheme `digest`; None if the credentials are wrong.
        user: the user's name if the credentials are a login, and otherwise empty.
        rights: the limits of that user; None if there are none.
        subject: for ACLs of the scheme `x509`; empty unless a user has logged in with that scheme.
        token_hash: of the token with which that user has logged in.
    """

    __slots__ = ("identity", "rights", "subject", "token_hash", "user")

    def __init__(
        self,
        identity: bytes | None,
        user: bytes = b"",
        rights: Rights | None = None,
        *,
        subject: bytes = b"",
        token_hash: bytes = b"",
    ) -> None:
        self.token_hash = token_hash
        self.subject = subject
        self.identity = identity
        self.user = user
        self.rights = rights


def proved(tree: Tree, scheme: str, credentials: bytes) -> Proof:
    """Check credentials against the users of a tree."""
    if scheme == "x509" and tree.feature_level >= X509_LEVEL:
        login = proved(tree, "digest", credentials)
        if not login.user:
            return Proof(None)
        return Proof(
            login.identity, login.user, login.rights, subject=b"user=" + login.user, token_hash=login.token_hash
        )
    if scheme != "digest":
        return Proof(None)
    name, _, token = credentials.partition(b":")
    node = tree.nodes.get(USERS + b"/" + name) if name and b"/" not in name else None
    if node is None:
        return Proof(digest_identity(credentials))
    head, *hashes = (node.data or b"").split(b"\n")
    if not hashes and _TOKEN.fullmatch(token) is None:
        return Proof(digest_identity(credentials))  # the name of a removed user is free for passwords again
    shown = token_hash(token).encode()
    if not any(hmac.compare_digest(shown, known) for known in hashes):
        return Proof(None)
    try:
        return Proof(identity_in(head), name, rights_in(head), token_hash=shown)
    except ValueError:
        return Proof(None)


def is_revoked(tree: Tree, user: bytes, accepted_hash: bytes) -> bool:
    """Whether a token that was accepted is no longer one of the user's."""
    node = tree.nodes.get(USERS + b"/" + user)
    return node is None or accepted_hash not in (node.data or b"").split(b"\n")


def is_user(tree: Tree, identity: bytes) -> bool:
    """Whether a `digest` identity is that of a user, which only one of its tokens proves."""
    node = tree.nodes.get(USERS + b"/" + identity.partition(b":")[0])
    return node is not None and identity_in(node.data or b"") == identity


def rights_line(tree: Tree, user: bytes) -> bytes:
    """A user's encoded rights, to notice when they change; empty if the user has no limits."""
    node = tree.nodes.get(USERS + b"/" + user)
    return b"" if node is None else (node.data or b"").partition(b"\n")[0][_IDENTITY_BYTES_MAX:]
