"""synod: consensus, fenced locks and balanced requests for Python services on several machines.

    import synod

    async with synod.connect("127.0.0.1:2181") as cell:
        async with cell.lock("/locks/report") as lock:
            print(lock.fencing_token)

The rooms are loaded when they are first used. Read docs/ARCHITECTURE.md for what is where.

PYTEST_DONT_REWRITE: pytest leaves the asserts of this package as they are; see `synod.testing`.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

__version__ = "0.3.0"

if TYPE_CHECKING:
    from synod.base import (
        BadVersion,
        ConnectionLoss,
        LockLost,
        LockNotAcquired,
        NodeExists,
        NoNode,
        NotApplied,
        NotEmpty,
        OperationTimeout,
        OutcomeUnknown,
        SessionExpired,
        SynodError,
        TooOld,
        UserError,
    )
    from synod.client import (
        BlockingCell,
        Cell,
        Change,
        Check,
        Create,
        Delete,
        Limit,
        SetData,
        Stat,
        Unavailable,
        WrongEnvironment,
        connect,
        process_cell,
    )
    from synod.embedded import LocalCell, local
    from synod.jobs import JobFailed, JobRun, Jobs, cron, every, leader, migrate_once, once
    from synod.recipes import (
        Barrier,
        BlockingBarrier,
        BlockingCounter,
        BlockingDoubleBarrier,
        BlockingQueue,
        Cache,
        Counter,
        DoubleBarrier,
        Election,
        Lock,
        Queue,
        RWLock,
        Semaphore,
        SqliteGuard,
        StaleToken,
        TokenGuard,
    )
    from synod.service import (
        DistributedSystem,
        Keyed,
        Request,
        Service,
        Transport,
        creates,
        unkeyed,
        writes,
    )
    from synod.settings import Settings
    from synod.shards import Run, current_run
    from synod.stores import IdempotencyKeyReused, fenced

_ROOMS = {
    "BadVersion": "base",
    "Barrier": "recipes",
    "BlockingBarrier": "recipes",
    "BlockingCell": "client",
    "BlockingCounter": "recipes",
    "BlockingDoubleBarrier": "recipes",
    "BlockingQueue": "recipes",
    "Cache": "recipes",
    "Cell": "client",
    "Change": "client",
    "Check": "client",
    "ConnectionLoss": "base",
    "Counter": "recipes",
    "Create": "client",
    "Delete": "client",
    "DistributedSystem": "service",
    "DoubleBarrier": "recipes",
    "Election": "recipes",
    "JobFailed": "jobs",
    "JobRun": "jobs",
    "Jobs": "jobs",
    "Keyed": "service",
    "IdempotencyKeyReused": "stores",
    "Limit": "client",
    "LocalCell": "embedded",
    "Lock": "recipes",
    "LockLost": "base",
    "LockNotAcquired": "base",
    "LoginRequired": "base",
    "NoNode": "base",
    "NodeExists": "base",
    "NotApplied": "base",
    "NotEmpty": "base",
    "OperationTimeout": "base",
    "OutcomeUnknown": "base",
    "Queue": "recipes",
    "RWLock": "recipes",
    "Request": "service",
    "Run": "shards",
    "Semaphore": "recipes",
    "Service": "service",
    "SessionExpired": "base",
    "SetData": "client",
    "Settings": "settings",
    "SqliteGuard": "recipes",
    "StaleToken": "recipes",
    "Stat": "client",
    "SynodError": "base",
    "TokenGuard": "recipes",
    "TooOld": "base",
    "Transport": "service",
    "Unavailable": "client",
    "UserError": "base",
    "WrongEnvironment": "client",
    "connect": "client",
    "creates": "service",
    "cron": "jobs",
    "current_run": "shards",
    "every": "jobs",
    "fenced": "stores",
    "leader": "jobs",
    "local": "embedded",
    "migrate_once": "jobs",
    "once": "jobs",
    "process_cell": "client",
    "unkeyed": "service",
    "writes": "service",
}

__all__ = [
    "BadVersion",
    "Barrier",
    "BlockingBarrier",
    "BlockingCell",
    "BlockingCounter",
    "BlockingDoubleBarrier",
    "BlockingQueue",
    "Cache",
    "Cell",
    "Change",
    "Check",
    "ConnectionLoss",
    "Counter",
    "Create",
    "Delete",
    "DistributedSystem",
    "DoubleBarrier",
    "Election",
    "IdempotencyKeyReused",
    "JobFailed",
    "JobRun",
    "Jobs",
    "Keyed",
    "Limit",
    "LocalCell",
    "Lock",
    "LockLost",
    "LockNotAcquired",
    "LoginRequired",
    "NoNode",
    "NodeExists",
    "NotApplied",
    "NotEmpty",
    "OperationTimeout",
    "OutcomeUnknown",
    "Queue",
    "RWLock",
    "Request",
    "Run",
    "Semaphore",
    "Service",
    "SessionExpired",
    "SetData",
    "Settings",
    "SqliteGuard",
    "StaleToken",
    "Stat",
    "SynodError",
    "TokenGuard",
    "TooOld",
    "Transport",
    "Unavailable",
    "UserError",
    "WrongEnvironment",
    "connect",
    "creates",
    "cron",
    "current_run",
    "every",
    "fenced",
    "leader",
    "local",
    "migrate_once",
    "once",
    "process_cell",
    "unkeyed",
    "writes",
]


def __getattr__(name: str) -> object:
    room = _ROOMS.get(name)
    if room is None:
        raise AttributeError(f"module 'synod' has no attribute {name!r}")
    value = getattr(importlib.import_module(f"synod.{room}"), name)
    globals()[name] = value
    return value
