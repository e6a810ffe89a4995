"""The client of a cell, for asyncio and for threads. It also works with Apache ZooKeeper.

The client has three layers. From the bottom up:

- `_session` is the protocol state machine, without I/O. `_keepalive` computes the lease on which locks rely.
- `_driver` connects a session to asyncio: one connection and one timer.
- `_cell` is the API, `Cell`: the client's lifecycle and the znode operations. `_blocking` wraps it for threads.

Built on `Cell` are locks and elections (`_lock`), claims of scheduled job runs (`_claim`), rate limits (`_limit`) and
iterators over a znode's changes (`_watch`). The other recipes are in `synod.recipes`.

To understand a lock, read `_lock` and then `_lease`; `_hold` is what locks, claims and queue items have in common. The
handling of rare races is kept apart, in `_orphans`, `_lock_blocks`, `_lock_owner`, `_self_deadlock`, `_with_block` and
`_hold_reaper`.

Every export is public API, and is in the manual. Share a new helper with other packages through `_internal` instead.
"""

from __future__ import annotations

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

from ._blocking import BlockingCell
from ._blocking_claim import BlockingClaim
from ._blocking_lock import BlockingElection, BlockingLock
from ._cell import Cell, SessionInfo, connect
from ._claim import Claim
from ._clock import boot_clock
from ._environment import WrongEnvironment
from ._errors import Unavailable
from ._lease import Lease
from ._limit import Limit
from ._limit_blocking import BlockingLimit
from ._lock import Election, Lock
from ._process_cell import forget_in_process_cell, process_cell
from ._transaction import Transaction
from ._watch import Change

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
