"""A write to named nodes. None of the caller's code runs, so it stays on the event loop. Start with `write_value`."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from synod.base import LockLost, NotApplied, UserError
from synod.framework.key_locks import Key, key_bytes

from ._locked_keys import KeyExpired, LockedKey, lock_key, save_keys
from ._system_connection import SystemConnection
from .backends import NOT_STARTED
from .direct_writes import GRACE_S, Verdict, measure_turn
from .locks import Refusal, not_acquired
from .replicas import encode_value, may_lack_value, state_key, store_value, value_in
from .requests import (
    Dispatcher,
    RequestDeadline,
    RequestOutcome,
    Terms,
    confirmed,
    fenced_off,
    loaded,
    lost_unsaved,
    with_loss_logged,
)

_TIMEOUT_S_MIN: Final = 0.05
"""A write with a shorter timeout takes the lock, which has rules for a timeout that ends during a round trip."""


async def write_value(
    system: SystemConnection,
    request: object,
    key: Key,
    owner: object,
    lock_timeout: float,
    deadline: RequestDeadline,
    terms: Terms,
) -> RequestOutcome:
    """Write a key that the caller has not locked: in one transaction if possible, and otherwise under its lock."""
    locks, name, seconds = system.locks, state_key(key), deadline.lock_wait(lock_timeout)
    if (turns := locks.turns) is None:
        raise NotApplied(NOT_STARTED)
    is_direct = seconds >= _TIMEOUT_S_MIN and system.nodes.can_pick and terms.lifetimes is None
    state, stored = _encoded(name, request) if is_direct else (None, {})
    try:
        turn = turns.enter(locks.path_of(key), seconds, name, state, terms.fences.paths())
    except LockLost:
        return fenced_off(key, terms.fences)
    limit = None
    try:
        if (left := deadline.left) is not None:
            limit = asyncio.get_running_loop().call_later(left + GRACE_S, turn.end_unconfirmed)
        result = await turn.result
        if result is Verdict.USE_LOCK:
            locked = await lock_key(system, key, seconds, owner, turn)
            if isinstance(locked, Refusal):
                return RequestOutcome(handled=False, reason=locked.reason)
            try:
                return await write_under(system, locked, request, deadline, terms, releases=True)
            finally:
                await locks.force_release(locked.lock)
        measure_turn(turn)
        if isinstance(result, Verdict):
            return RequestOutcome(handled=False, reason=not_acquired(seconds, result).reason)
        node = system.nodes.count(key_bytes(key), is_applied=True)
        return RequestOutcome(handled=True, value=value_in(stored), node=node, fencing_token=result)
    finally:
        turns.leave(turn)
        if limit is not None:
            limit.cancel()


async def write_under(
    system: SystemConnection,
    key: LockedKey,
    request: object,
    deadline: RequestDeadline,
    terms: Terms,
    *,
    releases: bool = False,
) -> RequestOutcome:
    """Load a locked key, replace its value, and save it."""
    stored = await loaded(key.load(), key.name, deadline)
    dispatcher = Dispatcher(system.nodes, key.lock.key, key.lock, deadline, is_write=True)
    with dispatcher.one() as attempt:
        state = store_value(stored, key.name, request)
        attempt.note_result(value_in(stored))
    assert dispatcher.outcome is not None
    try:
        await confirmed(_replace(system, key, state, terms, releases=releases), deadline)
    except LockLost:
        if terms.fences.lost() not in (None, key.lock):
            return fenced_off(key.lock.key, terms.fences)
        return with_loss_logged(lost_unsaved(dispatcher.outcome), key.lock)
    return dispatcher.outcome


async def _replace(
    system: SystemConnection, key: LockedKey, state: bytes | None, terms: Terms, *, releases: bool
) -> None:
    """Save a state, or check only the locks for None. An equal state is saved only to set or remove the key's own lifetime."""

    async def save() -> None:
        is_change = state != key.versioned.state or terms.lifetimes is not None or key.has_own_lifetime
        await save_keys(system, {key: state if is_change else None}, terms, released=[key] if releases else [])

    try:
        await save()
    except KeyExpired:  # a write does not depend on the earlier value
        await key.load()
        await save()


def _encoded(key: str, request: Any) -> tuple[bytes | None, dict[str, Any]]:  # noqa: ANN401 - any object with type and key
    """Return the state that a write stores, and a copy; or None if `store_value` has something to report."""
    if not hasattr(request, "value") or may_lack_value(request) or getattr(request, "body", None) is not None:
        return None, {}
    try:
        return encode_value(key, request.value)
    except UserError:
        return None, {}
