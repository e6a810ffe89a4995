"""The steps of a blocking request that run in the calling thread, because they call a node function."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
from collections.abc import Awaitable
from functools import cache

from synod.base import NotApplied, OutcomeUnknown
from synod.framework.key_locks import Key

from ._dispatch import Dispatcher, RequestDeadline, RequestOutcome
from ._open_system import OpenSystem
from ._request_runner import reported
from ._system_state import RequestState
from ._thread_locks import Taking
from .locks import HeldLock, this_owner
from .nodes import check_request, token_set

_log = logging.getLogger("synod.service._system")


def write_locked_in_thread(
    opened: OpenSystem, request: object, key: Key, seconds: float, deadline: RequestDeadline
) -> RequestOutcome:
    """Do what `RequestRunner.write_locked` does, in a thread that a signal handler may interrupt."""
    taking = Taking(opened.locks())
    try:
        waiting = taking.take(key, seconds, this_owner(), is_requests=True)
        lock = opened.loop.run(waiting, undo=taking.undo)
        if isinstance(lock, str):
            return RequestOutcome(handled=False, reason=lock)
        try:
            return run_in_thread(opened, request, key, lock, deadline)
        finally:
            with contextlib.suppress(NotApplied, OutcomeUnknown):  # the system was closed, which released the lock
                opened.loop.run(taking.give_back())
    except BaseException:
        opened.loop.finish(taking.give_back)
        raise


def run_in_thread(
    opened: OpenSystem, request: object, key: Key | None, lock: HeldLock | None, deadline: RequestDeadline
) -> RequestOutcome:
    """Do what `RequestRunner.run` does, but call a node function in this thread."""
    nodes, state = opened.connection.nodes, RequestState()
    if nodes.names:  # none of the caller's code runs
        return opened.loop.run(opened.runner.run(request, key, lock, deadline))
    if opened.connection.has_state:
        opened.loop.run(opened.runner.load(state, key, lock, deadline))
    dispatcher = Dispatcher(nodes, key, lock, deadline, is_write=check_request(request)[0])
    while True:
        with dispatcher.one() as attempt, state.for_attempt():
            handler = nodes.handler(attempt.lease)
            if handler is None:
                opened.loop.run(attempt.send(opened.connection.sender, request))
            else:
                with token_set(attempt.token):
                    result = handler(request)
                    attempt.value = _awaited(opened, result) if inspect.isawaitable(result) else result
        if dispatcher.outcome is not None and state.current is not None:
            return opened.loop.run(opened.runner.finish(dispatcher.outcome, state, lock))
        if dispatcher.outcome is not None:
            return reported(dispatcher.outcome, lock)


def _awaited(opened: OpenSystem, result: Awaitable[object]) -> object:
    """Await what a node function has returned, on the system's event loop."""
    if asyncio.isfuture(result):  # only its own loop can wait for it, and this thread may be blocking that loop
        _warn_of_future()
        return result
    return opened.loop.run(result if inspect.iscoroutine(result) else _result_of(result))


async def _result_of(awaitable: Awaitable[object]) -> object:
    return await awaitable


@cache
def _warn_of_future() -> None:
    _log.warning(
        "a node function returned a task or future of another event loop, which DistributedSystem cannot await. Its "
        "work may continue after the key's lock is released. Return a coroutine, or use AsyncDistributedSystem."
    )
