"""Coordination recipes built on the client: shared locks, barriers, queues, counters, caches and fencing guards.

`Lock` and `Election` are defined in `client/locks/_lock`, because the client creates them itself; read that module first. All
recipes use ordinary znodes, and also work with Apache ZooKeeper. Lock, RWLock, Barrier, DoubleBarrier, Queue (kazoo's
LockingQueue) and Counter use kazoo's znode layout. Applications import this package as `synod.recipes`.

While the cell is unreachable, a client that leaves a lock, an election, a queue or a barrier keeps retrying until the
cell confirms it, or until the session ends. A call with a `timeout` still ends on time. `Queue.take`, `Barrier.wait`
and `DoubleBarrier.enter` then raise an error instead of returning None or False, because the client cannot know the
result. A client needs up to two thirds of its session timeout to notice an unresponsive connection, and relies on the
last response until then.
"""

lazy from synod.client import Election, Lock

lazy from ._barrier import Barrier, DoubleBarrier
lazy from ._blocking import BlockingBarrier, BlockingCounter, BlockingDoubleBarrier, BlockingQueue, BlockingQueueItem
lazy from ._cache import Cache
lazy from ._counter import Counter
lazy from ._guards import SqliteGuard, StaleToken, TokenGuard, token_of
lazy from ._queue import Queue, QueueItem
lazy from ._semaphore import Semaphore
lazy from ._shared_locks import ReadLock, RWLock, WriteLock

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
