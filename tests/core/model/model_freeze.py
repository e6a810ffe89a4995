"""Converts a cell of the model to bytes quickly: most of a disk is zeros, and constant parts are stored once."""

import copyreg
import hashlib
import io
import pickle
from typing import Any

from synod.base import Configuration, Member
from synod.core.replica import Hello, PaxosOptions, ReplicaOptions
from synod.core.storage import Identity, MemoryFileSystem, Recovered, StoreOptions
from synod.core.storage._memory import MemoryFile, _Inode
from synod.core.storage._segment import Row, SegmentHeader
from synod.core.storage._snapshots import (
    _DIGEST_BYTES,
    SnapshotCheck,
    Snapshots,
    SnapshotTransfer,
    SnapshotWriter,
    StreamCheck,
)

_kept: list[Any] = []
_numbers: dict[Any, int] = {}


class Image:
    """The state of a disk at one moment; immutable."""

    def __init__(self, fs: MemoryFileSystem, written: dict[int, tuple[Any, bytes]]) -> None:
        self.fs = fs.copy()
        self.written = dict(written)


def _kept_at(number: int) -> Any:
    return _kept[number]


def _keep(thing: Any) -> tuple[Any, ...]:
    number = _numbers.get(thing)
    if number is None:
        number = _numbers[thing] = len(_kept)
        _kept.append(thing)
    return _kept_at, (number,)


def _inode(path: str, size: int, data: bytes, durable: bytes | None, unsynced: list[tuple[int, bytes]]) -> _Inode:
    inode = _Inode(0, path)
    inode.data = bytearray(data.ljust(size, b"\0"))
    inode.durable = bytearray(inode.data if durable is None else durable)
    inode.unsynced = unsynced
    return inode


def _reduce_inode(inode: _Inode) -> tuple[Any, ...]:
    durable = None if inode.durable == inode.data else bytes(inode.durable)
    return _inode, (inode.path, len(inode.data), bytes(inode.data.rstrip(b"\0")), durable, inode.unsynced)


def _state(thing: Any, *without: str) -> dict[str, Any]:
    return {name: getattr(thing, name) for name in type(thing).__slots__ if name not in without}


def _made(kind: type, state: dict[str, Any], file: MemoryFile, upto: int) -> Any:
    """Restore a writer or a checker of a snapshot: its running hash covers the file up to its position."""
    thing = kind.__new__(kind)
    for name, value in state.items():
        setattr(thing, name, value)
    thing._digest = hashlib.blake2b(file.pread(0, upto), digest_size=_DIGEST_BYTES)
    return thing


def _transfer(state: dict[str, Any], rest: bytearray, check: dict[str, Any]) -> SnapshotTransfer:
    transfer = SnapshotTransfer.__new__(SnapshotTransfer)
    for name, value in state.items():
        setattr(transfer, name, value)
    stream = transfer._stream = StreamCheck(check["_path"])
    stream._rest = rest
    stream.check = _made(SnapshotCheck, check, transfer._file, check["at"])
    return transfer


def _reduce_transfer(transfer: SnapshotTransfer) -> tuple[Any, ...]:
    stream = transfer._stream
    return _transfer, (_state(transfer, "_stream"), stream._rest, _state(stream.check, "_digest"))


def _reduce_snapshots(snapshots: Snapshots) -> tuple[Any, ...]:
    """Leave out the checks of files that are being sent: no file of the model is damaged at that time."""
    return copyreg.__newobj__, (Snapshots,), {**vars(snapshots), "_served": {}}


def _reduce_writer(writer: SnapshotWriter) -> tuple[Any, ...]:
    return _made, (SnapshotWriter, _state(writer, "_digest"), writer._file, writer._at)


_CONSTANT = (
    Configuration,
    Hello,
    Identity,
    Image,
    Member,
    PaxosOptions,
    Recovered,
    ReplicaOptions,
    Row,
    SegmentHeader,
    StoreOptions,
)

_TABLE = {
    **copyreg.dispatch_table,
    _Inode: _reduce_inode,
    Snapshots: _reduce_snapshots,
    SnapshotTransfer: _reduce_transfer,
    SnapshotWriter: _reduce_writer,
    **dict.fromkeys(_CONSTANT, _keep),
}


def freeze(thing: Any) -> bytes:
    """Convert to bytes that `thaw` can read in the same process."""
    out = io.BytesIO()
    pickler = pickle.Pickler(out, pickle.HIGHEST_PROTOCOL)
    pickler.dispatch_table = _TABLE
    pickler.dump(thing)
    return out.getvalue()


def thaw(frozen: bytes) -> Any:
    """Make a copy that may be changed."""
    return pickle.loads(frozen)
