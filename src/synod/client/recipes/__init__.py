"""Coordination recipes built on the client: shared locks, barriers, queues, counters, caches and fencing guards.

`Lock` and `Election` are defined in `client/_lock`, because the client creates them itself; read that module first. All
recipes use ordinary znodes, and also work with Apache ZooKeeper. Lock, RWLock, Barrier, DoubleBarrier, Queue (kazoo's
LockingQueue) and Counter use kazoo's znode layout. Applications import this package as `synod.recipes`.
"""

from __future__ import annotations

from synod.client import Election, Lock

from ._barrier import Barrier, DoubleBarrier
from ._blocking import BlockingBarrier, BlockingCounter, BlockingDoubleBarrier, BlockingQueue, BlockingQueueItem
from ._cache import Cache
from ._counter import Counter
from ._guards import SqliteGuard, StaleToken, TokenGuard, token_of
from ._queue import Queue, QueueItem
from ._shared_locks import ReadLock, RWLock, Semaphore, WriteLock

__all__ = [
    "Barrier",
    "BlockingBarrier",
    "BlockingCounter",
    "BlockingDoubleBarrier",
    "BlockingQueue",
    "BlockingQueueItem",
    "Cache",
    "Counter",
    "DoubleBarrier",
    "Election",
    "Lock",
    "Queue",
    "QueueItem",
    "RWLock",
    "ReadLock",
    "Semaphore",
    "SqliteGuard",
    "StaleToken",
    "TokenGuard",
    "WriteLock",
    "token_of",
]
