"""The client of a cell, for asyncio and for threads. It also works with Apache ZooKeeper.

The client has three layers. From the bottom up:

- `_session` is the protocol state machine, without I/O. `_keepalive` computes the lease on which locks rely.
- `_driver` connects a session to asyncio: one connection and one timer.
- `_cell` is the API, `Cell`: the client's lifecycle and the znode operations. `_blocking` wraps it for threads.

Built on `Cell` are locks and elections (`_lock`), claims of scheduled job runs (`_claim`), rate limits (`_limit`) and
iterators over a znode's changes (`_watch`). The other recipes are in `synod.recipes`, which shares `waiting`,
`directories` and `Contender` with this package.

To understand a lock, read `_lock` and then `_lease`; `_hold` is what locks, claims and queue items have in common. The
handling of rare races is kept apart, in `_orphans`, `_lock_blocks`, `_lock_owner`, `_self_deadlock`, `_with_block` and
`_hold_reaper`.

Every export is public API. Share a new helper with other packages through `_internal` instead.
"""

from __future__ import annotations

from synod.base import Address
from synod.client import _arguments as arguments
from synod.client import _claim as claims
from synod.client import _directory as directories
from synod.client import _threads as threads
from synod.client import _waiting as waiting
from synod.formats.jobs import DEATHS_MAX, JobRecord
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
    validate_path,
)

from ._blocking import BlockingCell
from ._blocking_claim import BlockingClaim
from ._blocking_lock import BlockingElection, BlockingLock
from ._cell import Cell, InnerCell, Listener, SessionInfo, connect, connect_or_local, is_cell_named, is_hosted_here
from ._claim import Claim
from ._clock import SystemClock, advance_wall, boot_clock, clock_here, is_simulated, rng_here, set_when_clock_moves
from ._contender import Contender
from ._credentials import Credentials, credentials_file, credentials_in, find_credentials, secret_variable
from ._driver import Connect, not_connected
from ._environment import WrongEnvironment, check_environment, current_environment
from ._errors import Unavailable
from ._fork import ForkGuard
from ._hold import Hold
from ._hosts import PORT_DEFAULT, Hosts, is_local, parse_hosts, split_chroot
from ._in_process import hosted_here
from ._in_process import keep_running as keep_in_process_cell
from ._job_path import job_path
from ._lease import Lease
from ._limit import Limit
from ._limit_blocking import BlockingLimit
from ._lock import Election, Lock
from ._open import CellHandle, open_cell
from ._pending import Answer, Changed, Event, LeaseExpired, Pending, State, WatchFired
from ._process_cell import close_process_cell, forget_in_process_cell, process_cell
from ._session import Session, SessionOptions
from ._transaction import Transaction
from ._watch import Change
from ._watches import Watcher
from ._with_block import Block, BlockingContext, Exit, WithBlock

__all__ = [
    "ACL",
    "CREATOR_ACL",
    "DEATHS_MAX",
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
    "PORT_DEFAULT",
    "READ_ACL",
    "VALUE_BYTES_MAX",
    "Address",
    "Answer",
    "Block",
    "BlockingCell",
    "BlockingClaim",
    "BlockingContext",
    "BlockingElection",
    "BlockingLimit",
    "BlockingLock",
    "Cell",
    "CellHandle",
    "Change",
    "Changed",
    "Check",
    "Claim",
    "Connect",
    "Contender",
    "Create",
    "Credentials",
    "Delete",
    "Election",
    "Event",
    "Exit",
    "ForkGuard",
    "Hold",
    "Hosts",
    "Id",
    "InnerCell",
    "JobRecord",
    "Lease",
    "LeaseExpired",
    "Limit",
    "Listener",
    "Lock",
    "Pending",
    "Session",
    "SessionInfo",
    "SessionOptions",
    "SetData",
    "Stat",
    "State",
    "SystemClock",
    "Transaction",
    "Unavailable",
    "WatchFired",
    "Watcher",
    "WatcherEvent",
    "WithBlock",
    "WrongEnvironment",
    "advance_wall",
    "arguments",
    "boot_clock",
    "check_environment",
    "claims",
    "clock_here",
    "close_process_cell",
    "connect",
    "connect_or_local",
    "credentials_file",
    "credentials_in",
    "current_environment",
    "directories",
    "find_credentials",
    "forget_in_process_cell",
    "hosted_here",
    "is_cell_named",
    "is_hosted_here",
    "is_local",
    "is_simulated",
    "job_path",
    "keep_in_process_cell",
    "not_connected",
    "open_cell",
    "parse_hosts",
    "process_cell",
    "rng_here",
    "secret_variable",
    "set_when_clock_moves",
    "split_chroot",
    "threads",
    "validate_path",
    "waiting",
]
