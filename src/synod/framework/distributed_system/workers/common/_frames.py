"""The protocol between a caller and a worker: frames on a connection to the worker's internal port.

A connection carries one *exchange* at a time, and is kept for the next one. So a large value delays no other request, and a
caller cancels an exchange by closing its connection.

    frame      from    payload        meaning
    ---------  ------  -------------  ---------------------------------------------------------------------------
    HELLO      caller  `Hello`        the first frame of a connection. No link and no HTTP request starts with 1
    CLAIM      caller  an operation   begins an exchange, and asks for a slot. A single function needs no name
    BORROW     caller  a run's ID     the same for a request that this handler waits for. A space and an operation may follow
    FULL       worker                 no slot is free. The exchange keeps its place, and GRANT or READY follows
    GRANT      worker                 a slot is reserved
    UNUSED     caller                 ends the exchange: the caller no longer needs the slot
    HEAD       caller  `Head`         the request without its value
    BEAT       both                   a sign of life, while a write waits for its lock or a large frame arrives
    READY      worker                 only for a write: the worker holds the key's lock and a slot
    VALUE      caller  the value      the handler cannot start before this frame
    SAVING     worker                 only with `Head.asks_to_save`: the handler waits to make its first save
    MAY_SAVE   caller                 the request will not be repeated. A caller that gives up sends this unasked
    RESULT     worker  `RESULT_HEAD`  ends the exchange. The handler's result follows the head
    FAILED     worker  `Failure`      ends the exchange: the handler raised an exception, or the value was refused
    LOCK_LOST  worker                 ends the connection: the handler has lost its lock, and may still run
    LOCKED     worker  a reason       ends the exchange: the lock was not acquired in time
    DECLINED   worker  a reason       ends the connection: the handler did not start, and will not

`Reason` has the usual reasons of DECLINED. An empty reason in LOCKED means that the key has another holder.

Until it has sent VALUE, a caller can give up or choose another worker, and knows that nothing was applied. That certainty costs
one more round trip for a read, and two for a write.

After VALUE, silence means nothing, because a healthy handler can keep its whole process from running. The caller then waits until
the connection breaks, or until the worker's session ends.
"""

import json
import struct
from collections.abc import Callable, Sequence
from enum import IntEnum, StrEnum
from typing import Final, NamedTuple
from uuid import UUID

from synod.formats import compact_json
from synod.framework.key_locks import Key, key_bytes

PROTOCOL_VERSION: Final = 1

REVISION: Final = 1
"""Counts the optional parts of this version. A worker names it in its entry, and uses those parts only if a caller does."""

TICK_S: Final = 0.5
"""Both ends count silence in ticks of their own event loop, so that a pause of one end does not count against the other."""

SILENT_S: Final = 3.0
"""How long either end waits for a silent peer while a mistake is cheap: before the handler starts."""

_SESSION_END_S_MIN: Final = 15.0
_ELECTION_S: Final = 5.0

RESULT_HEAD: Final = struct.Struct(">qd")
"""The fencing token, or 0 for a read, and how many seconds the handler took."""

_KEY_TYPES: Final[dict[str, Callable[[bytes], Key]]] = {
    "str": lambda raw: raw.decode("utf-8", "surrogatepass"),
    "bytes": bytes,
    "int": int,
    "UUID": lambda raw: UUID(raw.decode()),
}


class Kind(IntEnum):
    """See the table at the top."""

    HELLO = 1
    CLAIM = 2
    BORROW = 3
    FULL = 4
    GRANT = 5
    UNUSED = 6
    HEAD = 7
    BEAT = 8
    READY = 9
    VALUE = 10
    RESULT = 11
    FAILED = 12
    LOCK_LOST = 13
    LOCKED = 14
    DECLINED = 15
    SAVING = 16
    MAY_SAVE = 17


class Reason(StrEnum):
    """Why a worker declines. Each reason but the first completes a sentence that starts with the worker's name."""

    TRY_AGAIN = ""  # the worker is healthy, and the caller may try it again immediately
    STOPPING = "is stopping"
    NO_THREAD = "cannot start a thread"
    CUT_OFF = "cannot reach the cell"


class Hello(NamedTuple):
    """Authenticates a connection.

    Attributes:
        secret: of the worker's port. Every reader of the registry knows it.
        proof: the caller's own secret. Only a writer can put its hash into the registry.
    """

    version: int
    secret: str
    proof: str

    def encode(self) -> bytes:
        """Return the payload of HELLO."""
        return compact_json(self._asdict())

    @classmethod
    def decode(cls, payload: memoryview) -> Hello | None:
        """Read the payload of HELLO, which anyone may have sent. Return None if it is invalid."""
        try:
            fields = json.loads(bytes(payload))
            hello = cls(fields["version"], fields["secret"], fields["proof"])
            return hello if hello.secret.isascii() and hello.proof.isascii() else None
        except ValueError, KeyError, TypeError, AttributeError, RecursionError:
            return None


class CallerTooOld(Exception):
    """A head lacks the fields of revision 1. Its caller names no operation in its claims, and repeats reads that have saved."""

    def __init__(self, *, is_write: bool) -> None:
        self.is_write = is_write


class Ancestor(NamedTuple):
    """A running handler that waits for a request."""

    worker_name: str
    id: str
    operation: str | None


class Head(NamedTuple):
    """A request without its value.

    Attributes:
        lock_wait_s: how long the worker may wait for the key's lock.
        keep_slot_s: how long the write keeps its slot if its key is locked. That is 0 unless the write has lost a turn.
        fences: the key and the znode of each lock that the caller depends on. They fence the handler's writes too.
        depth: the number of handlers that wait for this request.
        trace: the headers that continue the caller's OpenTelemetry trace.
        not_plain: why the value was converted, which only a typed handler can undo. It is empty for plain data.
        ancestors: the handlers that wait for this request, the innermost first.
        asks_to_save: whether the handler needs MAY_SAVE before it saves.
    """

    type: str
    key: Key | None
    method: str | None
    path: str | None
    lock_wait_s: float
    keep_slot_s: float
    fences: list[tuple[Key, str]]
    depth: int
    trace: dict[str, str]
    not_plain: str = ""
    ancestors: Sequence[Ancestor] = ()
    asks_to_save: bool = False

    @property
    def is_write(self) -> bool:
        """Whether the handler runs under the key's lock."""
        return self.type == "write"

    def encode(self) -> bytes:
        """Return the payload of HEAD."""
        fields = self._asdict()
        fields["key"] = None if self.key is None else _encode_key(self.key)
        fields["fences"] = [(_encode_key(key), znode) for key, znode in self.fences]
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, payload: memoryview) -> Head:
        """Read the payload of HEAD, or raise `CallerTooOld`. Fields that this version does not know are ignored."""
        fields = json.loads(str(payload, "ascii"))
        if "asks_to_save" not in fields:
            raise CallerTooOld(is_write=fields["type"] == "write")
        fields["key"] = None if fields["key"] is None else _decode_key(fields["key"])
        fields["fences"] = [(_decode_key(key), znode) for key, znode in fields["fences"]]
        fields["ancestors"] = [Ancestor(*ancestor) for ancestor in fields["ancestors"]]
        return cls(**{name: fields[name] for name in cls._fields if name in fields})


class Failure(NamedTuple):
    """An exception of a handler, as text. `type_names` has the name of its class, and then those of the base classes.

    With `is_refusal`, the request's value did not fit, and the handler was not called. `in_a_row` counts the failures of the
    operation on this worker since its last success, for all callers.
    """

    type_names: list[str]
    message: str
    traceback: str
    is_refusal: bool = False
    in_a_row: int = 0

    def encode(self) -> bytes:
        """Return the payload of FAILED."""
        return compact_json(self._asdict())

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Failure:
        """Read the payload of FAILED. Fields that this version does not know are ignored."""
        fields = json.loads(bytes(payload))
        return cls(**{name: fields[name] for name in cls._fields if name in fields})


def _encode_key(key: Key) -> str:
    key_type = next(key_type for key_type in (str, bytes, int, UUID) if isinstance(key, key_type))
    return f"{key_type.__name__}:{key_bytes(key).hex()}"


def _decode_key(text: str) -> Key:
    type_name, _, digits = text.partition(":")
    return _KEY_TYPES[type_name](bytes.fromhex(digits))


def session_end_s(session_timeout_ms: int) -> float:
    """Return the time after which a silent worker has lost its entry and its locks, even if that took an election.

    Both ends keep a silent connection for this long, so that a request survives whatever its worker's session survives.
    """
    return max(_SESSION_END_S_MIN, session_timeout_ms / 1000 + _ELECTION_S)
