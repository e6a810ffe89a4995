"""The records that requests and replies share: Stat, ACL, watch events."""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from ._codes import PERM_ALL, PERM_READ
from ._jute import Reader, pack_int, pack_string

_STAT: Final = struct.Struct(">qqqqiiiqiiq")


class Stat(NamedTuple):
    """A znode's metadata.

    A zxid is the ID of a transaction. Later transactions have higher zxids.

    Attributes:
        czxid: the zxid of the transaction that created the znode.
        mzxid: the zxid of the transaction that last wrote its value.
        ctime: when the znode was created, in milliseconds since 1970.
        mtime: when its value was last written, in milliseconds since 1970.
        version: how many times its value was set since creation. Pass it to `set` or `delete` for a conditional write.
        cversion: how many times its list of children has changed.
        aversion: how many times its ACL was set.
        ephemeral_owner: the ID of the session that owns an ephemeral znode, or 0 for an ordinary znode.
        data_length: the size of its value in bytes.
        children_count: the number of its children.
        pzxid: the zxid of the transaction that last changed its list of children.

    Example:
        ```python
        value, stat = await cell.get("/config")
        await cell.set("/config", b"new", version=stat.version)
        ```
    """

    czxid: int
    mzxid: int
    ctime: int
    mtime: int
    version: int
    cversion: int
    aversion: int
    ephemeral_owner: int
    data_length: int
    children_count: int
    pzxid: int

    def encode(self) -> bytes:
        """Encode the 68 bytes of the protocol."""
        return _STAT.pack(*self)

    @classmethod
    def take(cls, reader: Reader) -> Stat:
        """Read a stat from a record."""
        return cls(*_STAT.unpack(reader.take_bytes(_STAT.size)))


class Id(NamedTuple):
    """One identity of a session, as returned by `Cell.who_am_i`.

    Attributes:
        scheme: the authentication scheme, such as `digest`, `x509` or `ip`.
        id: the identity within that scheme, such as a user name or an IP address.

    Example:
        ```python
        for identity in await cell.who_am_i():
            print(identity.scheme, identity.id)
        ```
    """

    scheme: str
    id: str

    def encode(self) -> bytes:
        """Encode it as the protocol does."""
        return pack_string(self.scheme) + pack_string(self.id)

    @classmethod
    def take(cls, reader: Reader) -> Id:
        """Read an identity from a record."""
        return cls(reader.take_string(), reader.take_string())


class ACL(NamedTuple):
    """One entry of an access control list (ACL): the permissions that one identity has on a znode.

    Attributes:
        perms: `PERM_ALL`, or any of `PERM_READ`, `PERM_WRITE`, `PERM_CREATE`, `PERM_DELETE` and `PERM_ADMIN` combined
            with `|`. Import them from `synod.client`.
        scheme: `world`, `auth`, `digest`, `ip` or `x509`. `auth` stands for the identities of the session that sets the
            ACL.
        id: the identity within the scheme, such as `anyone` for `world`, or `10.0.0.0/8` for `ip`.

    Example:
        ```python
        from synod.client import ACL, CREATOR_ACL, PERM_READ

        await cell.create("/config", acl=[*CREATOR_ACL, ACL(PERM_READ, "world", "anyone")])
        ```
    """

    perms: int
    scheme: str
    id: str

    def encode(self) -> bytes:
        """Encode it as the protocol does."""
        return pack_int(self.perms) + pack_string(self.scheme) + pack_string(self.id)

    @classmethod
    def take(cls, reader: Reader) -> ACL:
        """Read an entry from a record."""
        return cls(reader.take_int(), reader.take_string(), reader.take_string())


OPEN_ACL: Final = (ACL(PERM_ALL, "world", "anyone"),)
"""All clients have all permissions."""
READ_ACL: Final = (ACL(PERM_READ, "world", "anyone"),)
"""All clients have the permission to read."""
CREATOR_ACL: Final = (ACL(PERM_ALL, "auth", ""),)
"""Only the identities that the creating session has proved have permissions, and they have all."""


_OPEN_ACL_PACKED: Final = pack_int(1) + OPEN_ACL[0].encode()


def pack_acls(acls: Sequence[ACL]) -> bytes:
    """Encode a vector of ACL entries."""
    if acls is OPEN_ACL:  # the default of every create
        return _OPEN_ACL_PACKED
    return pack_int(len(acls)) + b"".join([acl.encode() for acl in acls])


def take_acls(reader: Reader) -> tuple[ACL, ...]:
    """Read a vector of ACL entries."""
    return tuple([ACL.take(reader) for _ in range(reader.take_count(12))])


class WatcherEvent(NamedTuple):
    """The argument of a one-time watch function.

    Attributes:
        type: `EVENT_CREATED`, `EVENT_DELETED`, `EVENT_DATA_CHANGED` or `EVENT_CHILDREN_CHANGED`, or `EVENT_NONE` if the
            session has ended. Import them from `synod.client`.
        state: the session's state, as a number of the ZooKeeper protocol.
        path: the watched znode.

    Example:
        ```python
        await cell.get("/config", watch=lambda event: print(event.type, event.path))
        ```
    """

    type: int
    state: int
    path: str

    def encode(self) -> bytes:
        """Encode it as the protocol does."""
        return pack_int(self.type) + pack_int(self.state) + pack_string(self.path)

    @classmethod
    def take(cls, reader: Reader) -> WatcherEvent:
        """Read an event from a record."""
        return cls(reader.take_int(), reader.take_int(), reader.take_string())
