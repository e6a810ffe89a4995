"""The rights of a limited user, and the requests that they permit.

ACLs say who may use a znode. Rights say what a user may ask for at all, and a request must pass both. Rights depend only
on the request's operation and paths. So the replica that holds the connection checks them before the request is
forwarded or served, and neither the log nor the tree knows about them.

    kind       may read               may write
    ---------  ---------------------  ----------------------------------
    WRITE      at and below `below`   at and below `below`
    READ       at and below `below`   nothing
    BACKUP     nothing                nothing; it takes backups by HTTP
    METRICS    nothing                nothing; it reads metrics by HTTP

Ordinary programs need a little more than their own paths:

- The quota of `/shop/state` is at `/zookeeper/quota/shop/state`, which counts as part of `/shop`.
- Clients make their way down to a path with `exists` and `create`. Both are permitted for the ancestors of a path, and
  `create` only if it makes an empty directory that is open to everyone.
- Clients read `/zookeeper/config` and `/zookeeper/synod` to learn about the replicas.

Read `Rights.refused`. It refuses every operation that it does not list, and every request that it cannot parse.
"""

import json
from typing import Final

from synod.base import RemoteProtocolError
from synod.core.tree import (
    CREATES,
    OPEN_AS_SENT,
    Operation,
    Scanner,
    is_valid_path,
    parse_multi,
    parse_operation,
)
from synod.wire import (
    CREATE_CONTAINER,
    CREATE_EPHEMERAL,
    CREATE_PERSISTENT,
    CREATE_TTL,
    FRAME_BYTES_MAX,
    OP_ADD_WATCH,
    OP_AUTH,
    OP_CHECK_WATCHES,
    OP_CLOSE_SESSION,
    OP_DELETE,
    OP_EXISTS,
    OP_EXTENSION,
    OP_GET_ACL,
    OP_GET_ALL_CHILDREN_NUMBER,
    OP_GET_CHILDREN,
    OP_GET_CHILDREN2,
    OP_GET_DATA,
    OP_GET_EPHEMERALS,
    OP_MULTI,
    OP_MULTI_READ,
    OP_PING,
    OP_REMOVE_WATCHES,
    OP_SASL,
    OP_SET_ACL,
    OP_SET_DATA,
    OP_SET_WATCHES,
    OP_SET_WATCHES2,
    OP_SYNC,
    OP_WHO_AM_I,
    Envelope,
    Reader,
)

WRITE: Final = "write"
READ: Final = "read"
BACKUP: Final = "backup"
METRICS: Final = "metrics"

_RESERVED: Final = b"/zookeeper/"
_QUOTAS: Final = b"/zookeeper/quota"
_PUBLIC: Final = (b"/zookeeper/config", b"/zookeeper/synod")

_HARMLESS: Final = frozenset(
    (OP_AUTH, OP_CHECK_WATCHES, OP_CLOSE_SESSION, OP_PING, OP_REMOVE_WATCHES, OP_SASL, OP_SYNC, OP_WHO_AM_I)
)
"""Operations that concern only the connection itself."""

_READS: Final = frozenset(
    (OP_ADD_WATCH, OP_GET_ACL, OP_GET_ALL_CHILDREN_NUMBER, OP_GET_CHILDREN, OP_GET_CHILDREN2, OP_GET_DATA)
)
"""Reads whose first field is their only path. `exists` is permitted for more paths."""

_NOT_SEQUENTIAL: Final = (CREATE_PERSISTENT, CREATE_EPHEMERAL, CREATE_CONTAINER, CREATE_TTL)

_NO_PATH: Final = b""


class Rights:
    """What a limited user may do. An unlimited user has no such object.

    Args:
        kind: `WRITE`, `READ`, `BACKUP` or `METRICS`.
        below: the paths to which `WRITE` or `READ` is limited. Without any, `READ` covers the whole tree.

    Raises:
        ValueError: the arguments describe no limited user; the text says why.
    """

    __slots__ = ("_prefixes", "below", "kind")

    def __init__(self, kind: str, below: tuple[str, ...] = ()) -> None:
        if kind != READ and kind not in ((WRITE,) if below else (BACKUP, METRICS)):
            raise ValueError(f"{kind!r} with {len(below)} paths is not a kind of rights")
        prefixes: list[bytes] = []
        for path in below:
            raw = path.encode(errors="surrogatepass")
            if raw == b"/" or not is_valid_path(raw) or (raw + b"/").startswith(_RESERVED):
                raise ValueError(
                    f"a user can be limited only to a path outside /zookeeper, such as /shop, not {path!r}"
                )
            prefixes += [raw + b"/", _QUOTAS + raw + b"/"]
        self.kind = kind
        self.below = tuple(sorted(set(below)))
        self._prefixes = tuple(prefixes)

    def encode(self) -> bytes:
        """The rights as one line of JSON. Equal rights have equal lines."""
        return json.dumps({"kind": self.kind, "below": list(self.below)}).encode()

    def describe(self) -> str:
        """A phrase that follows the user's name, such as `may only read below /shop`."""
        if self.kind == BACKUP:
            return "may only take backups"
        if self.kind == METRICS:
            return "may only read metrics"
        verbs = "read" if self.kind == READ else "read and write"
        return f"may only {verbs} below {', '.join(self.below)}" if self.below else f"may only {verbs}"

    def explain(self, user: str) -> str:
        """The reason for a refusal, and its cure."""
        chroot = ", use a chroot" if self.below else ""
        return (
            f"the user {user} {self.describe()}. Nothing was changed. Log in as another user{chroot}, or ask an "
            f"operator to change these rights with `synod user set {user}`."
        )

    # -- paths ------------------------------------------------------------------------------------------

    @property
    def reads_everywhere(self) -> bool:
        """Whether the user may read the whole tree, as far as ACLs permit."""
        return self.kind == READ and not self.below

    def may_read(self, path: bytes) -> bool:
        """Whether the user may read this znode and everything below it, as far as ACLs permit."""
        return self.reads_everywhere or self._is_inside(path)

    def may_write(self, path: bytes) -> bool:
        """Whether the user may change and delete this znode, as far as ACLs permit."""
        return self.kind == WRITE and self._is_inside(path)

    def is_above(self, path: bytes) -> bool:
        """Whether this znode is on the way from the root to one of the user's paths."""
        directory = path if path == b"/" else path + b"/"
        return any(prefix.startswith(directory) for prefix in self._prefixes)

    def _is_inside(self, path: bytes) -> bool:
        directory = path + b"/"
        return any(directory.startswith(prefix) for prefix in self._prefixes)

    def _may_find(self, path: bytes) -> bool:
        return self.may_read(path) or path in _PUBLIC or self.is_above(path)

    def _may_change(self, change: Operation) -> bool:
        path = change.path
        if change.op not in CREATES:
            return self._is_inside(path)
        if change.flags not in _NOT_SEQUENTIAL:
            return self._is_inside(path[: path.rfind(b"/")])  # `/shop` would become `/shop0000000001`
        is_directory = change.flags in (CREATE_PERSISTENT, CREATE_CONTAINER) and not change.data
        return self._is_inside(path) or (is_directory and change.acl == OPEN_AS_SENT and self.is_above(path))

    # -- requests ---------------------------------------------------------------------------------------

    def refused(self, op: int, record: Scanner, ephemerals: list[bytes]) -> bytes | None:
        """Return None if a request is permitted. Otherwise return the offending path, which may be empty.

        Args:
            op: the request's operation.
            record: the rest of the request.
            ephemerals: for `getEphemerals`, those of the session. Another user may have created them.
        """
        if op in _HARMLESS:
            return None
        if op == OP_EXISTS:
            path = record.field() or _NO_PATH
            return None if self._may_find(path) else path
        if op in _READS:
            path = record.field() or _NO_PATH
            return None if self.may_read(path) or (op == OP_GET_DATA and path in _PUBLIC) else path
        if op == OP_GET_EPHEMERALS:
            return None if all(self.may_read(path) for path in ephemerals) else _NO_PATH
        if op == OP_MULTI_READ:
            return self._refused_reads(record)
        if op in (OP_SET_WATCHES, OP_SET_WATCHES2):
            return self._refused_watches(record, 5 if op == OP_SET_WATCHES2 else 3)
        if op == OP_EXTENSION:
            return self._refused_envelope(record, ephemerals)
        if self.kind != WRITE:
            return _NO_PATH
        if op == OP_SET_ACL:
            path = record.field() or _NO_PATH
            return None if self._is_inside(path) else path
        if op == OP_MULTI:
            changes = parse_multi(record)
            if isinstance(changes, int):
                return _NO_PATH
            return next((change.path for change in changes if not self._may_change(change)), None)
        change = parse_operation(op, record) if op in CREATES or op in (OP_DELETE, OP_SET_DATA) else None
        if change is None or record.bad:
            return _NO_PATH
        return None if self._may_change(change) else change.path

    def _refused_reads(self, record: Scanner) -> bytes | None:
        while not record.bad:
            record.int32()  # the header: the operation, "done", and an error code
            if record.boolean():
                return None
            record.int32()
            path = record.field() or _NO_PATH
            if not self.may_read(path):
                return path
            record.boolean()
        return _NO_PATH

    def _refused_watches(self, record: Scanner, kinds: int) -> bytes | None:
        record.int64()
        for kind in range(kinds):  # `exists` sets watches of the first two kinds
            for path in record.fields(FRAME_BYTES_MAX):
                if not (self._may_find(path) if kind < 2 else self.may_read(path)):
                    return path
        return _NO_PATH if record.bad else None

    def _refused_envelope(self, record: Scanner, ephemerals: list[bytes]) -> bytes | None:
        try:
            envelope = Envelope.take(Reader(record.data[record.at : record.end]))
        except RemoteProtocolError:
            return _NO_PATH
        if envelope.inner_op == OP_EXTENSION:
            return _NO_PATH
        return self.refused(envelope.inner_op, Scanner(envelope.record, 0, len(envelope.record)), ephemerals)


def decode_rights(line: bytes) -> Rights:
    """Decode the result of `Rights.encode`.

    Raises:
        ValueError: it is malformed, or has a limit that this version does not know and so could not enforce.
    """
    try:
        found = json.loads(line)
    except RecursionError:
        found = None
    if not isinstance(found, dict) or sorted(found) != ["below", "kind"]:
        raise ValueError("the rights are malformed")
    kind, below = found["kind"], found["below"]
    if not isinstance(kind, str) or not isinstance(below, list) or not all(isinstance(one, str) for one in below):
        raise ValueError("the rights are malformed")
    return Rights(kind, tuple(below))
