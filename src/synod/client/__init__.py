"""The client of a cell, for asyncio and for threads. It also works with Apache ZooKeeper.

`_cell` has the API, `Cell`, and `_connect` creates one. The folders are the client's layers, and each says what it is for.
To follow a request, read `_cell`, `connection/_driver` and `protocol/_session`. To understand a lock, start with `locks`.

Every export is public API, and is in the manual. Share a new helper with other packages through `_internal` instead.
"""

lazy from synod.wire import (
    ACL,
    CREATOR_ACL,
    EVENT_CHILDREN_CHANGED,
    EVENT_CREATED,
    EVENT_DATA_CHANGED,
    EVENT_DELETED,
    EVENT_NONE,
    OPEN_ACL,
    PERM_ADMIN,
    PERM_ALL,
    PERM_CREATE,
    PERM_DELETE,
    PERM_READ,
    PERM_WRITE,
    READ_ACL,
    VALUE_BYTES_MAX,
    Check,
    Create,
    Delete,
    Id,
    SetData,
    Stat,
    WatcherEvent,
)

lazy from ._cell import Cell, SessionInfo
lazy from ._connect import connect
lazy from ._errors import Unavailable
lazy from .blocking._cell import BlockingCell
lazy from .blocking._claim import BlockingClaim
lazy from .blocking._limit import BlockingLimit
lazy from .blocking._lock import BlockingElection, BlockingLock
lazy from .blocking._process_cell import forget_in_process_cell, process_cell
lazy from .connection._clock import boot_clock
lazy from .connection._lease import Lease
lazy from .limits._limit import Limit
lazy from .locks._claim import Claim
lazy from .locks._lock import Election, Lock
lazy from .znodes._environment import WrongEnvironment
lazy from .znodes._transaction import Transaction
lazy from .znodes._watch import Change

__all__ = [
    "ACL",
    "CREATOR_ACL",
    "EVENT_CHILDREN_CHANGED",
    "EVENT_CREATED",
    "EVENT_DATA_CHANGED",
    "EVENT_DELETED",
    "EVENT_NONE",
    "OPEN_ACL",
    "PERM_ADMIN",
    "PERM_ALL",
    "PERM_CREATE",
    "PERM_DELETE",
    "PERM_READ",
    "PERM_WRITE",
    "READ_ACL",
    "VALUE_BYTES_MAX",
    "BlockingCell",
    "BlockingClaim",
    "BlockingElection",
    "BlockingLimit",
    "BlockingLock",
    "Cell",
    "Change",
    "Check",
    "Claim",
    "Create",
    "Delete",
    "Election",
    "Id",
    "Lease",
    "Limit",
    "Lock",
    "SessionInfo",
    "SetData",
    "Stat",
    "Transaction",
    "Unavailable",
    "WatcherEvent",
    "WrongEnvironment",
    "boot_clock",
    "connect",
    "forget_in_process_cell",
    "process_cell",
]
