"""Requests to named nodes. None of the caller's code runs for them, so most need neither a lock nor a `KeyState`."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from synod.base import NotApplied, UserError
from synod.framework.state import decode

from ._dispatch import RequestDeadline, RequestOutcome
from ._key_turns import GRACE_S, Verdict
from ._lock_paths import Key, key_bytes
from ._locks import not_acquired
from ._request_runner import RequestRunner
from ._system_connection import NOT_STARTED, SystemConnection
from ._system_state import state_key
from ._turn_lock import measure_turn
from ._values import encode_value, may_lack_value, value_in

_TIMEOUT_S_MIN: Final = 0.05
"""A write with a shorter timeout takes the lock, which has rules for a timeout that ends during a round trip."""


class NamedRequests:
    """The short paths, which leave everything unusual to `RequestRunner`. They run on the system's event loop."""

    def __init__(self, system: SystemConnection, runner: RequestRunner) -> None:
        self._system, self._runner = system, runner

    async def read(self, request: object, key: Key | None, deadline: RequestDeadline) -> RequestOutcome:
        """Read a key. With a configured cell, all nodes give the same result, so there is nothing to retry."""
        system = self._system
        if key is None or system.store is None or system.replicas is not None or deadline.seconds is not None:
            return await self._runner.run(request, key, None, deadline)
        value = value_in(decode(await system.store.read(state_key(key))))
        return RequestOutcome(handled=True, value=value, node=system.nodes.count(key_bytes(key)))

    async def write(
        self, request: object, key: Key, owner: object, lock_timeout: float, deadline: RequestDeadline
    ) -> RequestOutcome:
        """Write a key that the caller has not locked: in one transaction if possible, and otherwise under its lock."""
        locks, name, seconds = self._system.locks, state_key(key), deadline.at_most(lock_timeout)
        if (turns := locks.turns) is None:
            raise NotApplied(NOT_STARTED)
        is_direct = seconds >= _TIMEOUT_S_MIN and self._system.nodes.can_pick
        state, copy = _encoded(name, request) if is_direct else (None, {})
        turn = turns.enter(locks.path_of(key), seconds, name, state)
        limit = None
        try:
            if (left := deadline.left) is not None:
                limit = asyncio.get_running_loop().call_later(left + GRACE_S, turn.end_unconfirmed)
            result = await turn.result
            if result is not Verdict.USE_LOCK:
                measure_turn(turn)
                if isinstance(result, Verdict):
                    return RequestOutcome(handled=False, reason=not_acquired(seconds, result))
                node = self._system.nodes.count(key_bytes(key), is_applied=True)
                return RequestOutcome(handled=True, value=value_in(copy), node=node, fencing_token=result)
            lock = await locks.acquire(key, seconds, owner, is_requests=True, turn=turn)
            if isinstance(lock, str):
                return RequestOutcome(handled=False, reason=lock)
            try:
                return await self._runner.run(request, key, lock, deadline)
            finally:
                await locks.force_release(lock)
        finally:
            turns.leave(turn)
            if limit is not None:
                limit.cancel()


def _encoded(key: str, request: Any) -> tuple[bytes | None, dict[str, Any]]:  # noqa: ANN401 - any object with type and key
    """Return the state that a write stores, and a copy; or None if `store_value` has something to report."""
    if not hasattr(request, "value") or may_lack_value(request) or getattr(request, "body", None) is not None:
        return None, {}
    try:
        return encode_value(key, request.value)
    except UserError:
        return None, {}
