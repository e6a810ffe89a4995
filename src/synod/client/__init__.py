"""The client of a cell, for asyncio and for threads. It also works with Apache ZooKeeper.

`_cell` has the API, `Cell`, and `_connect` creates one. The folders are the client's layers, and each says what it is for.
To follow a request, read `_cell`, `connection/_driver` and `protocol/_session`. To understand a lock, start with `locks`.

Every export is public API, and is in the manual. Share a new helper with other packages through `_internal` instead.
"""

from synod.wire import (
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

from ._cell import Cell, SessionInfo
from ._connect import connect
from ._errors import Unavailable
from .blocking._cell import BlockingCell
from .blocking._claim import BlockingClaim
from .blocking._limit import BlockingLimit
from .blocking._lock import BlockingElection, BlockingLock
from .blocking._process_cell import forget_in_process_cell, process_cell
from .connection._clock import boot_clock
from .connection._lease import Lease
from .limits._limit import Limit
from .locks._claim import Claim
from .locks._lock import Election, Lock
from .znodes._environment import WrongEnvironment
from .znodes._transaction import Transaction
from .znodes._watch import Change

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
