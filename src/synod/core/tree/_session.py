"""A client's session in the replicated state."""

import struct
from typing import Final

from synod.base._internal import mark_acyclic

from ._acl import Identity

_RECORD: Final = struct.Struct(">qiI16sqBI")
_LENGTHS: Final = struct.Struct(">II")


class Session:
    """A client session. It outlives its connections, and only the most recently attached connection may use it.

    Invariant: `ephemerals` holds exactly the paths of the znodes that this session owns.
    Invariant: `attach_epoch` increases with every attachment, and slices with an earlier epoch are rejected.

    `era`, `snap` and `hash` have the same meaning as in `Znode`.
    """

    __slots__ = (
        "attach_epoch",
        "ephemerals",
        "era",
        "hash",
        "id",
        "identities",
        "password_hash",
        "silent_since_ms",
        "snap",
        "timeout_ms",
    )

    def __init__(self, id_: int, timeout_ms: int, password_hash: bytes, era: int, snap: int) -> None:
        self.id = id_
        self.timeout_ms = timeout_ms
        self.attach_epoch = 1
        self.password_hash = password_hash
        self.identities: list[Identity] = []
        self.ephemerals: dict[bytes, None] = {}
        self.silent_since_ms: int | None = None
        self.era = era
        self.snap = snap
        self.hash = 0
        mark_acyclic(self.ephemerals)

    def record(self) -> bytes:
        """Encode all replicated fields in a canonical form, without the ephemerals: these name their owner."""
        silent = self.silent_since_ms
        parts = [
            _RECORD.pack(
                self.id,
                self.timeout_ms,
                self.attach_epoch,
                self.password_hash,
                0 if silent is None else silent,
                silent is not None,
                len(self.identities),
            )
        ]
        for scheme, identity in self.identities:
            parts.append(_LENGTHS.pack(len(scheme), len(identity)))
            parts.append(scheme)
            parts.append(identity)
        return b"".join(parts)


def session_of_record(record: bytes, era: int, snap: int) -> Session | None:
    """Decode a record. Returns None when its lengths do not fit."""
    if len(record) < _RECORD.size:
        return None
    id_, timeout_ms, attach_epoch, password_hash, silent, is_silent, count = _RECORD.unpack_from(record)
    session = Session(id_, timeout_ms, password_hash, era, snap)
    session.attach_epoch = attach_epoch
    session.silent_since_ms = silent if is_silent else None
    at = _RECORD.size
    for _ in range(count):
        if at + _LENGTHS.size > len(record):
            return None
        scheme_bytes, identity_bytes = _LENGTHS.unpack_from(record, at)
        at += _LENGTHS.size
        middle, end = at + scheme_bytes, at + scheme_bytes + identity_bytes
        if end > len(record):
            return None
        session.identities.append((record[at:middle], record[middle:end]))
        at = end
    return session if at == len(record) else None
