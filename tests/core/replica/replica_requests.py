"""Frames of client requests, and the replica's replies to them."""

import struct
from collections.abc import Iterator

from replica_driven import Driven

from synod.wire import (
    OP_CREATE,
    OP_GET_DATA,
    OP_PING,
    OP_SET_DATA,
    XID_PING,
    framed,
)

PING = framed(struct.pack(">ii", XID_PING, OP_PING))


def get(xid: int, path: bytes = b"/") -> bytes:
    """A request to read a znode."""
    return framed(struct.pack(">iii", xid, OP_GET_DATA, len(path)) + path + b"\0")


def put(xid: int, size: int = 0, path: bytes = b"/") -> bytes:
    """A request to write a znode."""
    head = struct.pack(">iii", xid, OP_SET_DATA, len(path)) + path
    return framed(head + struct.pack(">i", size) + bytes(size) + struct.pack(">i", -1))


def create(xid: int, path: bytes, size: int) -> bytes:
    """A request to create a znode that all clients may read."""
    acl = struct.pack(">ii", 1, 31) + struct.pack(">i", 5) + b"world" + struct.pack(">i", 6) + b"anyone"
    head = struct.pack(">iii", xid, OP_CREATE, len(path)) + path
    return framed(head + struct.pack(">i", size) + bytes(size) + acl + struct.pack(">i", 0))


def replies(data: bytes) -> Iterator[tuple[int, int, int]]:
    """The (xid, error, size) of each answer."""
    at = 0
    while at < len(data):
        size, xid, _, err = struct.unpack_from(">iiqi", data, at)
        yield xid, err, size
        at += 4 + size


def answers(driven: Driven, conn: int = 1) -> list[tuple[int, int, int]]:
    """The client's answers since the last call.

    A portion may end within an answer, whose rest comes with the next one.
    """
    data, whole = driven.output.pop(conn, b""), 0
    while whole + 4 <= len(data) and whole + 4 + int.from_bytes(data[whole : whole + 4]) <= len(data):
        whole += 4 + int.from_bytes(data[whole : whole + 4])
    if data[whole:]:
        driven.output[conn] = data[whole:]
    return list(replies(data[:whole]))
