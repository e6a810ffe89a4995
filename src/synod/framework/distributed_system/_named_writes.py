"""A write to named nodes. None of the caller's code runs, so it stays on the event loop. Start with `write_value`."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from synod.base import LockLost, NotApplied, UserError
from synod.framework.key_locks import Key, key_bytes

from ._locked_keys import KeyExpired, LockedKey, lock_key, save_keys
from .backends import NOT_STARTED
from .direct_writes import GRACE_S, Verdict, measure_turn
from .locks import Refusal, not_acquired
from .replicas import encode_value, may_lack_value, state_key, store_value, value_in
from .requests import (
    Dispatcher,
    RequestDeadline,
    RequestOutcome,
    WriteOptions,
    confirmed,
    fenced_off,
    loaded,
    lost_unsaved,
    not_changed,
    with_loss_logged,
)
lazy from ._system_connection import SystemConnection

_TIMEOUT_S_MIN: Final = 0.05
"""A write with a shorter timeout takes the lock, which has rules for a timeout that ends during a round trip."""


async def write_value(
    system: SystemConnection,
    request: object,
    key: Key,
    owner: object,
    lock_timeout: float,
    deadline: RequestDeadline,
    write_options: WriteOptions,
) -> RequestOutcome:
    """Write a key that the caller has not locked: in one transaction if possible, and otherwise under its lock."""
    seconds = deadline.lock_wait(lock_timeout)
    is_direct = _may_be_direct(seconds, write_options) and system.nodes.can_pick
    state, stored = _encoded(state_key(key), request) if is_direct else (None, {})
    under_lock = partial(
        write_under, system, request=request, deadline=deadline, write_options=write_options, releases=True
    )
    try:
        fences = write_options.fences.paths()
    except LockLost:
        return fenced_off(key, write_options.fences)
    result = await _write_in_turn(system, key, state, fences, owner, seconds, deadline, under_lock)
    if isinstance(result, RequestOutcome):
        return result
    if isinstance(result, Refusal):
        return RequestOutcome(handled=False, reason=result.reason)
    node = system.nodes.count(key_bytes(key), is_applied=True)
    return RequestOutcome(handled=True, value=value_in(stored), node=node, fencing_token=result)


async def write_state(
    system: SystemConnection,
    key: Key,
    state: bytes,
    owner: object,
    lock_wait_s: float,
    deadline: RequestDeadline,
    write_options: WriteOptions,
) -> None:
    """Do what `write_value` does, for an encoded value. A failure is raised and not logged, and no node is picked."""
    direct = state if _may_be_direct(lock_wait_s, write_options) else None
    under_lock = partial(
        write_state_under, system, state=state, deadline=deadline, write_options=write_options, releases=True
    )
    result = await _write_in_turn(
        system, key, direct, write_options.fences.paths(), owner, lock_wait_s, deadline, under_lock
    )
    if isinstance(result, Refusal):
        raise not_changed(key, result.reason)


def _may_be_direct(lock_wait_s: float, write_options: WriteOptions) -> bool:
    return lock_wait_s >= _TIMEOUT_S_MIN and write_options.lifetimes is None


async def _write_in_turn[T](
    system: SystemConnection,
    key: Key,
    state: bytes | None,
    fences: list[str],
    owner: object,
    lock_wait_s: float,
    deadline: RequestDeadline,
    under_lock: Callable[[LockedKey], Awaitable[T]],
) -> int | T | Refusal:
    """Return the fencing token of a direct write, or else the result of `under_lock`. Without a `state`, take the lock."""
    locks = system.locks
    if (turns := locks.turns) is None:
        raise NotApplied(NOT_STARTED)
    turn, limit = turns.enter(locks.path_of(key), lock_wait_s, state_key(key), state, fences), None
    try:
        if (left := deadline.left) is not None:
            limit = asyncio.get_running_loop().call_later(left + GRACE_S, turn.end_unconfirmed)
        result = await turn.result
        if result is Verdict.USE_LOCK:
            locked = await lock_key(system, key, lock_wait_s, owner, turn)
            if isinstance(locked, Refusal):
                return locked
            try:
                return await under_lock(locked)
            finally:
                await locks.force_release(locked.lock)
        measure_turn(turn)
        return not_acquired(lock_wait_s, result) if isinstance(result, Verdict) else result
    finally:
        turns.leave(turn)
        if limit is not None:
            limit.cancel()


async def write_under(
    system: SystemConnection,
    key: LockedKey,
    request: object,
    deadline: RequestDeadline,
    write_options: WriteOptions,
    *,
    releases: bool = False,
) -> RequestOutcome:
    """Load a locked key, replace its value, and save it."""
    stored = await loaded(key.load(is_replaced=True), key.name, deadline)
    dispatcher = Dispatcher(system.nodes, key.lock.key, key.lock, deadline, is_write=True)
    with dispatcher.one() as attempt:
        state = store_value(stored, key.name, request)
        attempt.note_result(value_in(stored))
    assert dispatcher.outcome is not None
    try:
        await _replace(system, key, state, deadline, write_options, releases=releases)
    except LockLost:
        if write_options.fences.lost() not in (None, key.lock):
            return fenced_off(key.lock.key, write_options.fences)
        return with_loss_logged(lost_unsaved(dispatcher.outcome), key.lock)
    return dispatcher.outcome


async def write_state_under(
    system: SystemConnection,
    key: LockedKey,
    state: bytes,
    deadline: RequestDeadline,
    write_options: WriteOptions,
    *,
    releases: bool = False,
) -> None:
    """Do what `write_under` does, in the manner of `write_state`."""
    await loaded(key.load(is_replaced=True), key.name, deadline)
    await _replace(system, key, state, deadline, write_options, releases=releases)


async def _replace(
    system: SystemConnection,
    key: LockedKey,
    state: bytes | None,
    deadline: RequestDeadline,
    write_options: WriteOptions,
    *,
    releases: bool,
) -> None:
    """Save a state, or check only the locks for None. An equal state is saved only to set or remove the key's own lifetime."""
    released = [key] if releases else []

    def state_to_save() -> bytes | None:
        is_change = state != key.versioned.state or write_options.ttl_s(key.name) is not None or key.has_own_lifetime
        return state if is_change else None

    async def save() -> None:
        try:
            await save_keys(system, {key: state_to_save()}, write_options, released=released)
        except KeyExpired:  # a write does not depend on the earlier value
            await key.load()
            await save_keys(system, {key: state_to_save()}, write_options, released=released)

    if key.is_unconfirmed and state_to_save() is None:
        await loaded(key.load(), key.name, deadline)
    await confirmed(save(), deadline)


def _encoded(key: str, request: Any) -> tuple[bytes | None, dict[str, Any]]:  # noqa: ANN401 - any object with type and key
    """Return the state that a write stores, and a copy; or None if `store_value` has something to report."""
    if not hasattr(request, "value") or may_lack_value(request) or getattr(request, "body", None) is not None:
        return None, {}
    try:
        return encode_value(key, request.value)
    except UserError:
        return None, {}
