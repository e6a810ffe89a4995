"""A write to named nodes. None of the caller's code runs, so it stays on the event loop. Start with `write_value`."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from synod.base import LockLost, NotApplied, OutcomeUnknown, UserError
from synod.framework.key_locks import Key, key_bytes
from synod.framework.state.models import decode, encode_and_copy

from ._system_connection import SystemConnection
from .backends import NOT_STARTED
from .direct_writes import GRACE_S, Verdict, measure_turn
from .locks import HeldLock, Refusal, not_acquired
from .replicas import encode_value, may_lack_value, state_key, store_value, value_in
from .requests import Dispatcher, RequestDeadline, RequestOutcome, confirmed, loaded, lost_unsaved, with_loss_logged

_TIMEOUT_S_MIN: Final = 0.05
"""A write with a shorter timeout takes the lock, which has rules for a timeout that ends during a round trip."""


async def write_value(
    system: SystemConnection, request: object, key: Key, owner: object, lock_timeout: float, deadline: RequestDeadline
) -> RequestOutcome:
    """Write a key that the caller has not locked: in one transaction if possible, and otherwise under its lock."""
    locks, name, seconds = system.locks, state_key(key), deadline.lock_wait(lock_timeout)
    if (turns := locks.turns) is None:
        raise NotApplied(NOT_STARTED)
    is_direct = seconds >= _TIMEOUT_S_MIN and system.nodes.can_pick
    state, stored = _encoded(name, request) if is_direct else (None, {})
    turn = turns.enter(locks.path_of(key), seconds, name, state)
    limit = None
    try:
        if (left := deadline.left) is not None:
            limit = asyncio.get_running_loop().call_later(left + GRACE_S, turn.end_unconfirmed)
        result = await turn.result
        if result is Verdict.USE_LOCK:
            lock = await system.locks.acquire(key, seconds, owner, ends_with_request=True, turn=turn)
            if isinstance(lock, Refusal):
                return RequestOutcome(handled=False, reason=lock.reason)
            try:
                return await write_under(system, lock, request, deadline)
            finally:
                await locks.force_release(lock)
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
    system: SystemConnection, lock: HeldLock, request: object, deadline: RequestDeadline
) -> RequestOutcome:
    """Load a locked key, replace its value, and save it with the lock as the fence."""
    name = state_key(lock.key)
    entry = await loaded(system.store().load(name, lock, None), name, deadline)
    stored = decode(entry.state)
    dispatcher = Dispatcher(system.nodes, lock.key, lock, deadline, is_write=True)
    with dispatcher.one() as attempt:
        store_value(stored, name, request)
        attempt.note_result(value_in(stored))
    outcome = dispatcher.outcome
    assert outcome is not None
    if (cell := system.backend.cell) is None:
        raise NotApplied("this system was closed during the write. Nothing was saved.")
    try:
        lock.check()
        if (state := encode_and_copy(name, stored)[0]) != entry.state:
            await confirmed(entry.save(state, None), deadline)
    except (OutcomeUnknown, asyncio.CancelledError):
        lock.note_abandoned_write()
        raise
    except (LockLost, NotApplied) as error:
        if not (isinstance(error, LockLost) or await lock.is_lost(cell)):
            raise
        return with_loss_logged(lost_unsaved(outcome), lock)
    return outcome


def _encoded(key: str, request: Any) -> tuple[bytes | None, dict[str, Any]]:  # noqa: ANN401 - any object with type and key
    """Return the state that a write stores, and a copy; or None if `store_value` has something to report."""
    if not hasattr(request, "value") or may_lack_value(request) or getattr(request, "body", None) is not None:
        return None, {}
    try:
        return encode_value(key, request.value)
    except UserError:
        return None, {}
