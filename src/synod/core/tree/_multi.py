"""Transactions (multi): either all operations of the request are applied, with one zxid, or none is.

The entire request is parsed before the first operation is applied, so a malformed request fails as a whole. The reply
to a failed multi has one error result per operation: 0 for those before the failed one, the error code for the failed
one, and RUNTIMEINCONSISTENCY for those after it.

Ref: section "Multi" of ZooKeeper's protocol.
"""

import struct
from typing import TYPE_CHECKING, Final

from synod.wire import (
    ERR_INVALID_ACL,
    ERR_MARSHALLING,
    ERR_QUOTA_EXCEEDED,
    ERR_RUNTIME_INCONSISTENCY,
    ERR_UNIMPLEMENTED,
    OK,
    OP_CHECK,
    OP_CREATE,
    OP_CREATE2,
    OP_CREATE_CONTAINER,
    OP_CREATE_TTL,
    OP_DELETE,
    OP_ERROR,
    OP_SET_DATA,
    PERM_WRITE,
    VALUE_BYTES_MAX,
    VERSION_ANY,
)

from ._acl import AclEntry, scan_entries
from ._limits import MULTI_OPS_MAX, ZOOKEEPER_LEVEL
from ._scanner import Scanner, int32_at, int32_bytes
from ._watches import Outputs
from ._writes import NO_TTL, Writer
from ._znode import Znode, birth, stat_bytes

if TYPE_CHECKING:
    from mypy_extensions import i64

HEADER: Final = struct.Struct(">i?i")
_HEADER_BYTES: Final[int] = HEADER.size
END: Final = HEADER.pack(-1, True, -1)
_CREATE_OK: Final = HEADER.pack(OP_CREATE, False, OK)
_CREATE2_OK: Final = HEADER.pack(OP_CREATE2, False, OK)
_DELETE_OK: Final = HEADER.pack(OP_DELETE, False, OK)
_SET_DATA_OK: Final = HEADER.pack(OP_SET_DATA, False, OK)
_CHECK_OK: Final = HEADER.pack(OP_CHECK, False, OK)
_ERROR_RESULT: Final = struct.Struct(">i?ii")
_ZEROS: Final = bytes(16)  # cversion, aversion, ephemeralOwner
_NO_CHILDREN: Final = bytes(4)
_Z: Final = b"z"[0]

CREATES: Final = (OP_CREATE, OP_CREATE2, OP_CREATE_CONTAINER, OP_CREATE_TTL)


class Operation:
    """One operation of a multi. Fields that its kind does not have are empty."""

    __slots__ = ("acl", "data", "flags", "op", "path", "ttl_ms", "version")

    def __init__(self, op: int) -> None:
        self.op = op
        self.path = b""
        self.data: bytes | None = None
        self.acl: list[AclEntry] | None = None
        self.flags = 0
        self.ttl_ms = NO_TTL
        self.version = 0


def parse(scanner: Scanner) -> list[Operation] | int:
    """Parse the operations of a request. Returns an error code when the request is malformed or too long."""
    operations: list[Operation] = []
    data, end = scanner.data, scanner.end
    while True:
        at = scanner.at
        if at + _HEADER_BYTES > end:
            return ERR_MARSHALLING
        scanner.at = at + _HEADER_BYTES
        if data[at + 4]:  # the header's "done"
            return operations
        if len(operations) >= MULTI_OPS_MAX:
            return ERR_QUOTA_EXCEEDED
        operation = parse_operation(int32_at(data, at), scanner)
        if operation is None or scanner.bad:
            return ERR_MARSHALLING
        operations.append(operation)


def parse_operation(op: int, scanner: Scanner) -> Operation | None:
    """Parse the record of one operation; None if a multi cannot have it. The caller checks `scanner.bad`."""
    operation = Operation(op)
    path = scanner.field()
    if path is None:
        return None
    operation.path = path
    if op in CREATES:
        operation.data = scanner.field()
        operation.acl = scan_entries(scanner)
        operation.flags = scanner.int32()
        if op == OP_CREATE_TTL:
            operation.ttl_ms = scanner.int64()
    elif op == OP_SET_DATA:
        operation.data = scanner.field()
        operation.version = scanner.int32()
    elif op in (OP_DELETE, OP_CHECK):
        operation.version = scanner.int32()
    else:
        return None
    return operation


def run(operations: list[Operation], writer: Writer, sink: Outputs, *, answered: bool) -> bytes:
    """Apply the operations, notify the watches, and return the body of the reply.

    Without `answered` the results are left out: only the replica that serves the client needs them.
    """
    parts: list[bytes] = []
    writer.forget_acl()
    for done, operation in enumerate(operations):
        result = _run_one(operation, writer)
        if writer.exceeds_acl_limit:
            result = ERR_INVALID_ACL
        if isinstance(result, Znode):
            if answered:
                _add_result(operation.op, result, parts)
        elif result != OK:
            writer.roll_back()
            return _failure(result, done, len(operations))
        elif answered:
            parts.append(_DELETE_OK if operation.op == OP_DELETE else _CHECK_OK)
    writer.commit(sink)
    if not answered:
        return b""
    parts.append(END)
    return b"".join(parts)


def _run_one(operation: Operation, writer: Writer) -> Znode | int:
    """Apply one operation. Returns the znode that it created or changed, OK for a delete or check, or an error code."""
    op = operation.op
    if op == OP_SET_DATA:
        return writer.set_data(operation.path, operation.data, operation.version)
    if op == OP_DELETE:
        return writer.delete(operation.path, operation.version)
    if op == OP_CHECK:
        return writer.check(operation.path, operation.version)
    if op == OP_CREATE_TTL and writer.state.feature_level < ZOOKEEPER_LEVEL:
        return ERR_UNIMPLEMENTED
    container, ttl_ms = op == OP_CREATE_CONTAINER, operation.ttl_ms
    return writer.create(
        operation.path, operation.data, operation.acl, operation.flags, container=container, ttl_ms=ttl_ms
    )


def _add_result(op: int, node: Znode, parts: list[bytes]) -> None:
    """Encode the result for a created or changed znode. This cannot wait: a later operation may change it again."""
    if op == OP_SET_DATA:
        parts.append(_SET_DATA_OK)
        parts.append(stat_bytes(node))
        return
    parts.append(_CREATE_OK if op == OP_CREATE else _CREATE2_OK)
    parts.append(len(node.path).to_bytes(4, "big"))
    parts.append(node.path)
    if op != OP_CREATE:
        parts.append(stat_bytes(node))


def set_all(scanner: Scanner, writer: Writer, sink: Outputs, *, answered: bool) -> bytes | None:
    """Fast path for a request that only sets values, with any version.

    If every znode exists and is open to the world, no operation can fail, so no undo log is needed.

    Returns:
        The same as `run`; or None, with nothing changed, if this is another kind of request.
    """
    data, at, end = scanner.data, scanner.at, scanner.end
    path_begin: i64
    path_end: i64
    value_begin: i64
    size: i64
    quotas = writer.state.quotas
    if quotas.table:
        return None
    znodes = writer.state.nodes
    nodes: list[Znode] = []
    values: list[bytes] = []
    while True:
        path_begin = at + _HEADER_BYTES + 4
        if path_begin > end or data[at + 4]:
            break
        path_end = path_begin + int32_at(data, path_begin - 4)
        value_begin = path_end + 4
        if int32_at(data, at) != OP_SET_DATA or path_end < path_begin or value_begin > end:
            return None
        size = int32_at(data, path_end)
        at = value_begin + size + 4
        if not 0 <= size <= VALUE_BYTES_MAX or at > end or int32_at(data, at - 4) != VERSION_ANY:
            return None
        node = znodes.get(data[path_begin:path_end])
        if (
            node is None
            or not node.acl.world & PERM_WRITE
            or (data[path_begin + 1] == _Z and quotas.concerns(node.path))
        ):
            return None
        nodes.append(node)
        values.append(data[value_begin : at - 4])
    if data[at:end] != END or len(nodes) > MULTI_OPS_MAX:
        return None
    parts: list[bytes] = []
    zxid = writer.zxid.to_bytes(8, "big") if answered else b""
    mtime = writer.wall_ms.to_bytes(8, "big", signed=True) if answered else b""
    for number, node in enumerate(nodes):
        value = values[number]
        writer.assign(node, value)
        if not answered:
            continue
        if node.is_plain():
            # This has the same bytes as `_add_result` below, joined from shared parts and the zeros of a plain znode's
            # stat. Packing eleven integers takes four times as long.
            czxid, ctime = birth(node)
            version, length = int32_bytes(node.version), int32_bytes(len(value))
            parts.append(
                b"%b%b%b%b%b%b%b%b%b%b"
                % (_SET_DATA_OK, czxid, zxid, ctime, mtime, version, _ZEROS, length, _NO_CHILDREN, czxid)
            )
        else:
            _add_result(OP_SET_DATA, node, parts)
    writer.notify_changed(nodes, sink)
    parts.append(END)
    return b"".join(parts)


def _failure(err: int, failed: int, count: int) -> bytes:
    parts: list[bytes] = []
    for at in range(count):
        code = OK if at < failed else err if at == failed else ERR_RUNTIME_INCONSISTENCY
        parts.append(_ERROR_RESULT.pack(OP_ERROR, False, code, code))
    parts.append(END)
    return b"".join(parts)
