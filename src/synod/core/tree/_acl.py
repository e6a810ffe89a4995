"""Access control lists (ACLs): which identities may do what with a znode.

Nearly every znode has the open ACL, so the usual check is a single bitwise test (`acl.world & PERM_...`). `permits`
handles all other cases. Equal ACLs share one object.
"""

import struct
from typing import Final

from synod.base._internal import mark_acyclic
from synod.wire import PERM_ALL, PERM_READ

from ._limits import ACL_AUTH_BYTES_MAX, ACL_ENTRIES_MAX, ACLS_SHARED_MAX
from ._scanner import INT, Scanner, int32_bytes

type Identity = tuple[bytes, bytes]
"""(scheme, identity): proved by a session, or stated by the replica that serves it."""

type AclEntry = tuple[int, bytes, bytes]
"""(permissions, scheme, identity)."""

WORLD: Final = b"world"
ANYONE: Final = b"anyone"
AUTH: Final = b"auth"
DIGEST: Final = b"digest"
IP: Final = b"ip"
SUPER: Final = b"super"
X509: Final = b"x509"
X509_LEVEL: Final = 2
"""Feature level from which on ACLs may name the subjects of certificates, and have a size limit when they are
stored."""

_FIELD: Final = struct.Struct(">i")
_HEAD: Final = struct.Struct(">ii")  # permissions, and the length of the scheme
_ENTRY_BYTES: Final = 12  # permissions, and the lengths of scheme and identity


class Acl:
    """An immutable ACL, shared by all znodes that have it.

    Invariant: `wire` is its encoding, and `world` holds the permissions that it grants to everyone.
    Invariant: once `known` is set, `given` holds the permissions per identity, and `networks` those of the `ip` scheme.

    The entries are decoded only when a check needs them, because as objects they take ten times the memory.
    """

    __slots__ = ("given", "known", "networks", "wire", "world")

    def __init__(self, entries: tuple[AclEntry, ...]) -> None:
        self.wire = encode_entries(entries)
        world = 0
        for perms, scheme, _ in entries:
            if scheme == WORLD:
                world |= perms & PERM_ALL
        self.world = world
        self.known = False
        self.given: dict[Identity, int] = {}
        self.networks: dict[tuple[int, int], int] = {}
        mark_acyclic(self)
        mark_acyclic(self.given)
        mark_acyclic(self.networks)

    @property
    def entries(self) -> tuple[AclEntry, ...]:
        """The entries, in their order."""
        wire = self.wire
        found: list[AclEntry] = []
        at = _FIELD.size
        while at < len(wire):
            perms, size = _HEAD.unpack_from(wire, at)
            scheme_end = at + _HEAD.size + size
            begin = scheme_end + _FIELD.size
            end = begin + _FIELD.unpack_from(wire, scheme_end)[0]
            found.append((perms, wire[scheme_end - size : scheme_end], wire[begin:end]))
            at = end
        return tuple(found)

    def know(self) -> None:
        """Fill `given` and `networks`, at the first check that `world` does not answer."""
        self.known = True
        for perms, scheme, identity in self.entries:
            if scheme == IP:
                network = _network(identity)
                if network is not None:
                    key = (network[0] >> 32 - network[1], network[1])
                    self.networks[key] = self.networks.get(key, 0) | perms
            elif scheme != WORLD:
                self.given[scheme, identity] = self.given.get((scheme, identity), 0) | perms


def encode_entries(entries: tuple[AclEntry, ...]) -> bytes:
    """Encode an ACL as the protocol does."""
    parts = [INT.pack(len(entries))]
    for perms, scheme, identity in entries:
        parts.append(
            b"%b%b%b%b%b" % (int32_bytes(perms), int32_bytes(len(scheme)), scheme, int32_bytes(len(identity)), identity)
        )
    return b"".join(parts)


OPEN_ENTRIES: Final = ((PERM_ALL, WORLD, ANYONE),)
OPEN_ACL: Final = Acl(OPEN_ENTRIES)
READ_ONLY_ACL: Final = Acl(((PERM_READ, WORLD, ANYONE),))
OPEN_WIRE: Final = OPEN_ACL.wire
OPEN_AS_SENT: Final = list(OPEN_ENTRIES)


class AclCache:
    """Interns ACLs, so that equal ones are the same object."""

    __slots__ = ("_shared",)

    def __init__(self) -> None:
        self._shared: dict[bytes, Acl] = {}

    def share(self, entries: tuple[AclEntry, ...]) -> Acl:
        """Return the shared object for these entries. The table may drop entries: that costs only memory."""
        if entries == OPEN_ENTRIES:
            return OPEN_ACL
        acl = Acl(entries)
        known = self._shared.get(acl.wire)
        if known is not None:
            return known
        if len(self._shared) >= ACLS_SHARED_MAX:
            self._shared.clear()
        self._shared[acl.wire] = acl
        mark_acyclic(self._shared)
        return acl


def scan_entries(scanner: Scanner, entries_max: int = ACL_ENTRIES_MAX) -> list[AclEntry] | None:
    """Decode the ACL of a request. Returns None when an entry lacks its scheme or identity.

    A null vector counts as an empty one. Too many entries count as malformed.
    """
    end = scanner.at + len(OPEN_WIRE)
    if not scanner.bad and end <= scanner.end and scanner.data[scanner.at : end] == OPEN_WIRE:  # nearly every create
        scanner.at = end
        return OPEN_AS_SENT.copy()
    count = scanner.int32()
    if count > entries_max:
        scanner.bad = True
    entries: list[AclEntry] = []
    complete = True
    for _ in range(count):
        if scanner.bad:
            break
        perms, scheme, identity = scanner.int32(), scanner.field(), scanner.field()
        if scheme == AUTH and identity is None:
            identity = b""  # kazoo encodes an empty string as null, and `auth` ignores its identity
        if scheme is None or identity is None:
            complete = False
        else:
            entries.append((perms, scheme, identity))
    return entries if complete else None


def resolve(entries: list[AclEntry] | None, identities: list[Identity], level: int) -> tuple[AclEntry, ...] | None:
    """Compute the ACL to store for a requested one: drop duplicates, replace `auth` by the session's identities.

    Returns:
        None when the ACL is invalid: it is empty, has an unknown scheme or a malformed identity, or, from feature level
        2 on, is too long or too large after `auth` was replaced.
    """
    if not entries:
        return None
    if entries == OPEN_AS_SENT:
        return OPEN_ENTRIES
    stored: list[AclEntry] = []
    proved: list[Identity] = []
    proved_bytes = auth_bytes = 0
    for entry in dict.fromkeys(entries):
        perms, scheme, identity = entry
        if scheme == AUTH:
            if not proved:
                proved = [identity for identity in identities if identity[0] not in (IP, SUPER)]
                for s, i in proved:
                    proved_bytes += _ENTRY_BYTES + len(s) + len(i)
            auth_bytes += proved_bytes
            if not proved or (level >= X509_LEVEL and auth_bytes > ACL_AUTH_BYTES_MAX):
                return None
            stored.extend([(perms, s, i) for s, i in proved])
        elif (scheme == WORLD and identity == ANYONE) or _valid(scheme, identity, level):
            stored.append(entry)
        else:
            return None
    return None if level >= X509_LEVEL and len(stored) > ACL_ENTRIES_MAX else tuple(stored)


def permits(acl: Acl, perm: int, identities: list[Identity]) -> bool:
    """Whether a session with these identities has at least one of the permissions `perm`."""
    if acl.world & perm:
        return True
    if not acl.known:
        acl.know()
    given = acl.given
    for identity in identities:
        scheme = identity[0]
        if scheme == SUPER or given.get(identity, 0) & perm:
            return True
        if scheme == IP and acl.networks and _is_in(acl.networks, identity[1], perm):
            return True
    return False


def permits_read(acl: Acl, identities: list[Identity]) -> bool:
    """Whether a caller with these identities may read the znode."""
    return permits(acl, PERM_READ, identities)


def masked_entries(acl: Acl) -> tuple[AclEntry, ...]:
    """The entries without the hashes of digest identities, for callers without the admin permission."""
    return tuple(
        (perms, scheme, identity.partition(b":")[0] + b":x" if scheme == DIGEST and b":" in identity else identity)
        for perms, scheme, identity in acl.entries
    )


def _valid(scheme: bytes, identity: bytes, level: int) -> bool:
    if scheme == DIGEST:
        # `user:hash`. Trailing colons do not count: Java's split drops empty parts at the end.
        return len(identity.rstrip(b":").split(b":")) == 2 and _is_text(identity)
    if scheme == IP:
        return _network(identity) is not None
    return scheme == X509 and level >= X509_LEVEL and b"=" in identity and _is_text(identity)


def _is_in(networks: dict[tuple[int, int], int], proved: bytes, perm: int) -> bool:
    """Whether a network of the ACL contains the address and has at least one of the permissions."""
    address = _network(proved)
    if address is None:
        return False
    return any(networks.get((address[0] >> 32 - bits, bits), 0) & perm for bits in range(33))


def _network(text: bytes) -> tuple[int, int] | None:
    """Parse an IPv4 address with an optional `/bits` as two integers. ZooKeeper's `ip` scheme has no IPv6."""
    address, slash, bits_text = text.partition(b"/")
    parts = address.split(b".")
    if len(parts) != 4:
        return None
    value = 0
    for part in parts:
        number = _small(part)
        if number is None or number > 255:
            return None
        value = value << 8 | number
    if not slash:
        return value, 32
    bits = _small(bits_text)
    if bits is None or bits > 32:
        return None
    return value, bits


def _small(digits: bytes) -> int | None:
    if not 1 <= len(digits) <= 3 or not digits.isdigit():
        return None
    return int(digits)


def _is_text(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
