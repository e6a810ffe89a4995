"""Recipes on top of a client: shared locks, barriers, queues, counters, caches, and checks of fencing tokens.

This room may import `client` and `base`. A client hands out locks and elections itself, so `Lock` and `Election` are
defined there: read `client/_contender` first (a place in a queue), then `client/_lock` (what holding means). All recipes
use plain znodes, and also work with Apache ZooKeeper. Lock, RWLock, Barrier, DoubleBarrier, Queue (kazoo's
LockingQueue) and Counter have kazoo's layout.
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
