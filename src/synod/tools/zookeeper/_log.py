"""Reads a transaction log file of ZooKeeper, and applies its transactions.

    file        := header, record*, zeros
    record      := Adler-32 of the transaction as a long, length, transaction, "B"
    transaction := session, request number, zxid, time, type, fields of that type, [digest]

ZooKeeper fills a log with zeros in advance. After a crash, the last record may be *torn*: only its first bytes were
written. The server never acknowledged such a record, and ignores it. Anything else that is invalid is damage.
"""

import io
import re
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from synod.core.tree import CONTAINER, TTL, TTL_MS_MAX
from synod.wire import (
    OP_CHECK,
    OP_CLOSE_SESSION,
    OP_CREATE,
    OP_CREATE2,
    OP_CREATE_CONTAINER,
    OP_CREATE_TTL,
    OP_DELETE,
    OP_MULTI,
    OP_RECONFIG,
    OP_SET_ACL,
    OP_SET_DATA,
)

from ._database import DIGEST_VERSION, Database, Digest, Node
from ._fields import FIELD_BYTES_MAX, HEADER_BYTES, Fields, damaged

# Types of transactions that no client can request.
_ERROR: Final = -1
_CREATE_SESSION: Final = -10
_DELETE_CONTAINER: Final = 20

_RECORD: Final = struct.Struct(">qi")
_TRANSACTION: Final = struct.Struct(">qiqqi")
_DIGEST: Final = struct.Struct(">iq")
_END_OF_RECORD: Final = b"B"
_MAGIC: Final = b"ZKLG"
_SCAN_BYTES: Final = 1 << 20


class Transaction(NamedTuple):
    """A record whose checksum is correct. `at` is the record's offset, and `body` has the fields of its `kind`."""

    file: str
    at: int
    session: int
    zxid: int
    time_ms: int
    kind: int
    body: bytes

    @property
    def is_rejected(self) -> bool:
        """Whether it records a write that failed. It changes nothing, and has no digest."""
        return self.kind == _ERROR


class Torn(NamedTuple):
    """The incomplete end of a log."""

    file: str
    at: int


def read_log(path: Path) -> Iterator[Transaction | Torn]:
    """Yield the transactions of a log, and then its torn end if it has one.

    Raises:
        Corruption: the file is damaged, or is no transaction log.
    """
    name = str(path)
    with path.open("rb") as file:
        header = file.read(HEADER_BYTES)
        if not header:  # the server stopped right after it had created the file
            yield Torn(name, 0)
            return
        Fields(io.BytesIO(header).read, name).header(_MAGIC, "transaction log")
        while True:
            at = file.tell()
            head = file.read(_RECORD.size)
            checksum, length = _RECORD.unpack(head.ljust(_RECORD.size, b"\0"))
            if not 0 <= length <= FIELD_BYTES_MAX:
                raise damaged(name, at, f"the length {length:,} of this record is out of range")
            record, end = file.read(length), file.read(1)
            if end != _END_OF_RECORD:
                if end.strip(b"\0") or not _only_zeros_follow(file) or _hides_records(record, checksum):
                    raise damaged(name, at, "this record is invalid, and is not just an interrupted last write")
                if checksum or length:
                    yield Torn(name, at)
                return
            if length < _TRANSACTION.size or zlib.adler32(record) != checksum:
                raise damaged(name, at, "the checksum of this record does not match")
            session, _, zxid, time_ms, kind = _TRANSACTION.unpack_from(record)
            yield Transaction(name, at, session, zxid, time_ms, kind, record[_TRANSACTION.size :])


def _only_zeros_follow(file: BinaryIO) -> bool:
    while part := file.read(_SCAN_BYTES):
        if part != bytes(len(part)):
            return False
    return True


def _hides_records(record: bytes, checksum: int) -> bool:
    """Whether a record only looks torn, because a damaged length makes it extend over complete records.

    Then a prefix has the record's checksum. If the checksum is damaged too, the next transaction's zxid shows it.
    """
    running, done = zlib.adler32(b""), 0
    for end in re.finditer(_END_OF_RECORD, record):
        running, done = zlib.adler32(record[done : end.start()], running), end.start()
        if running == checksum:
            return True
    if len(record) < _TRANSACTION.size or not record.rstrip(b"\0").endswith(_END_OF_RECORD):
        return False
    following: int = _TRANSACTION.unpack_from(record)[2] + 1
    return following.to_bytes(9, "big", signed=True)[1:] in record[_TRANSACTION.size :]


def apply(transaction: Transaction, database: Database) -> Digest | None:
    """Apply a transaction. Returns the digest that ZooKeeper's tree had after it, if the record has one.

    Raises:
        Corruption: the transaction has an unknown type or layout.
    """
    body, start = transaction.body, transaction.at + _RECORD.size + _TRANSACTION.size
    fields = Fields(io.BytesIO(body).read, transaction.file, start)
    if transaction.kind == OP_MULTI:
        _apply_multi(transaction, fields, database)
    elif transaction.kind == _CREATE_SESSION:
        fields.int32()  # its timeout
        database.sessions.add(transaction.session)
    elif transaction.kind == OP_CLOSE_SESSION:
        # Since ZooKeeper 3.6, the record lists the session's ephemeral znodes, unless that is turned off.
        is_only_digest = len(body) == _DIGEST.size and _DIGEST.unpack(body)[0] == DIGEST_VERSION
        for _ in range(fields.length() if body and not is_only_digest else 0):
            database.delete(fields.string(), transaction.zxid)
        database.close_session(transaction.session, transaction.zxid)
    else:
        _apply_operation(transaction.kind, transaction, fields, database)
    rest = body[fields.at - start :]
    if len(rest) not in (0, _DIGEST.size):
        raise damaged(transaction.file, fields.at, "this transaction ends with data in an unknown format")
    return Digest(*_DIGEST.unpack(rest)) if rest else None


def _apply_multi(transaction: Transaction, fields: Fields, database: Database) -> None:
    """Apply all operations, or none. The record of a failed multi still has the operations before the failed one."""
    operations: list[tuple[int, int, bytes]] = []
    for _ in range(fields.length()):
        kind, body = fields.int32(), fields.string()
        operations.append((kind, fields.at - len(body), body))
    if all(kind != _ERROR for kind, _, _ in operations):
        for kind, at, body in operations:
            _apply_operation(kind, transaction, Fields(io.BytesIO(body).read, transaction.file, at), database)


def _apply_operation(kind: int, transaction: Transaction, fields: Fields, database: Database) -> None:
    zxid, time_ms = transaction.zxid, transaction.time_ms
    if kind in (OP_CREATE, OP_CREATE2, OP_CREATE_CONTAINER, OP_CREATE_TTL):
        path, data, acl = fields.string(), fields.buffer(), fields.acl()
        owner = CONTAINER if kind == OP_CREATE_CONTAINER else 0
        if kind in (OP_CREATE, OP_CREATE2) and fields.take(1) != b"\0":
            owner = transaction.session
        parent_creates = fields.int32()
        if kind == OP_CREATE_TTL:
            ttl_ms = fields.int64()
            if not 0 < ttl_ms <= TTL_MS_MAX:
                raise damaged(transaction.file, transaction.at, f"the TTL {ttl_ms} is out of range")
            owner = TTL + ttl_ms
        database.create(path, Node(data, acl, zxid, zxid, time_ms, time_ms, 0, 0, 0, owner, zxid), parent_creates)
    elif kind in (OP_DELETE, _DELETE_CONTAINER):
        database.delete(fields.string(), zxid)
    elif kind in (OP_SET_DATA, OP_RECONFIG):
        database.set_data(fields.string(), fields.buffer(), version=fields.int32(), zxid=zxid, time_ms=time_ms)
    elif kind == OP_SET_ACL:
        database.set_acl(fields.string(), fields.acl(), fields.int32())
    elif kind == OP_CHECK:
        fields.string()
        fields.int32()
    elif kind == _ERROR:
        fields.int32()
    else:
        raise damaged(transaction.file, transaction.at, f"this transaction has the unknown type {kind}")
