"""Reads a snapshot file of ZooKeeper.

    file    := header, sessions, ACLs by number, znode*, "/", seal, [zxid, digest, seal], [zxid, seal]
    znode   := path, value, number of its ACL, stat
    seal    := Adler-32 of all earlier bytes as a long, "/"

The digest exists from ZooKeeper 3.6 on, and the last zxid from 3.9 on. Each can be turned off. With
`snapshot.compression.method=gz`, the whole file is compressed.
"""

import gzip
import io
import struct
import zlib
from pathlib import Path
from typing import Final, NamedTuple

from synod.base import UserError
from synod.wire import PERM_ALL

from ._database import ROOT, Database, Digest, Node
from ._fields import AclEntry, Fields, damaged

_STAT: Final = struct.Struct(">qqqqiiiqq")
_SESSION: Final = struct.Struct(">qi")
_OPEN_ACL: Final = ((PERM_ALL, b"world", b"anyone"),)
_OPEN_ACL_NUMBER: Final = -1

_SEAL_BYTES: Final = 13
_DIGEST_PART_BYTES: Final = 20 + _SEAL_BYTES
_ZXID_PART_BYTES: Final = 8 + _SEAL_BYTES


class Snapshot(NamedTuple):
    """The contents of a snapshot.

    Attributes:
        database: the fuzzy state.
        end_zxid: the last transaction that was applied when the snapshot ended; 0 if the file does not say.
        digest: of the state after that transaction, if the file has one.
        digest_at: its offset.
    """

    database: Database
    end_zxid: int
    digest: Digest | None
    digest_at: int


def empty_snapshot() -> Snapshot:
    """Return the state of a server before its first transaction."""
    database = Database()
    for path in (ROOT, b"/zookeeper", b"/zookeeper/quota"):
        database.put(path, Node(b"", _OPEN_ACL, *_STAT.unpack(bytes(_STAT.size))))
    return Snapshot(database, 0, None, 0)


def read_snapshot(path: Path) -> Snapshot:
    """Read a snapshot, and verify its checksums.

    Raises:
        Corruption: the file is damaged, or is no snapshot.
        UserError: it is compressed with Snappy.
    """
    if path.suffix == ".snappy":
        raise UserError(
            f"{path}, at offset 0: synod cannot read Snappy compression. Start ZooKeeper with "
            "-Dzookeeper.snapshot.compression.method=gz, stop it once it has written a snapshot, and import again."
        )
    is_compressed = path.suffix == ".gz"
    with gzip.open(path) if is_compressed else path.open("rb") as file:
        fields = Fields(file.read, f"{path} (decompressed)" if is_compressed else str(path))
        try:
            database = _read_database(fields)
            return _read_end(database, fields, file.read(_DIGEST_PART_BYTES + _ZXID_PART_BYTES + 1))
        except (gzip.BadGzipFile, EOFError, zlib.error) as failure:
            raise damaged(fields.name, fields.at, f"the compressed data is invalid ({failure})") from failure


def _read_database(fields: Fields) -> Database:
    database = Database()
    fields.header(b"ZKSN", "snapshot")
    for _ in range(fields.length()):
        database.sessions.add(_SESSION.unpack(fields.take(_SESSION.size))[0])
    acls: dict[int, tuple[AclEntry, ...]] = {_OPEN_ACL_NUMBER: _OPEN_ACL}
    for _ in range(fields.length()):
        number = fields.int64()
        acls[number] = fields.acl()
    while True:
        at, path = fields.at, fields.string()
        if path == ROOT:
            break
        path = path or ROOT
        if not path.startswith(ROOT) or path in database.nodes:
            raise damaged(fields.name, at, "the path of this znode is invalid or repeated")
        database.put(path, Node(fields.buffer(), acls.get(fields.int64()), *_STAT.unpack(fields.take(_STAT.size))))
    _check_seal(fields)
    return database


def _read_end(database: Database, before: Fields, rest: bytes) -> Snapshot:
    """Read the optional parts, which only their lengths tell apart."""
    fields = Fields(io.BytesIO(rest).read, before.name, before.at)
    fields.checksum = before.checksum
    if len(rest) not in (0, _DIGEST_PART_BYTES, _ZXID_PART_BYTES, _DIGEST_PART_BYTES + _ZXID_PART_BYTES):
        raise damaged(fields.name, fields.at, "the data after the last znode is cut off, or has an unknown format")
    end_zxid, digest = 0, None
    if len(rest) >= _DIGEST_PART_BYTES:
        end_zxid, digest = fields.int64(), Digest(fields.int32(), fields.int64())
        _check_seal(fields)
    if len(rest) in (_ZXID_PART_BYTES, _DIGEST_PART_BYTES + _ZXID_PART_BYTES):
        fields.int64()  # the replay starts at the zxid in the file's name, which is never later
        _check_seal(fields)
    return Snapshot(database, end_zxid, digest, before.at)


def _check_seal(fields: Fields) -> None:
    at, expected = fields.at, fields.checksum
    if fields.int64() != expected or fields.string() != ROOT:
        raise damaged(fields.name, at, "this checksum does not match the bytes before it")
