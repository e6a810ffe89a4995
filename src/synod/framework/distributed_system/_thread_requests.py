"""The steps of a blocking request that run in the calling thread, because they call a node function."""

import asyncio
import contextlib
import inspect
import logging
from collections.abc import Awaitable
from functools import cache

from synod.base import NotApplied, OutcomeUnknown
from synod.framework.key_locks import Key

from ._open_system import OpenSystem
from ._thread_locks import Acquiring
from .locks import HeldLock, Refusal, this_owner
from .nodes import check_request, token_set
from .requests import Dispatcher, RequestDeadline, RequestOutcome, with_loss_logged

_log = logging.getLogger("synod.service")


def write_locked_in_thread(
    opened: OpenSystem, request: object, key: Key, seconds: float, deadline: RequestDeadline
) -> RequestOutcome:
    """Do what `NodeRequests.write_locked` does, in a thread that a signal handler may interrupt."""
    acquiring = Acquiring(opened.locks())
    try:
        waiting = acquiring.acquire(key, seconds, this_owner(), ends_with_request=True)
        lock = opened.loop.run(waiting, undo=acquiring.undo)
        if isinstance(lock, Refusal):
            return RequestOutcome(handled=False, reason=lock.reason)
        try:
            return run_in_thread(opened, request, key, lock, deadline)
        finally:
            with contextlib.suppress(NotApplied, OutcomeUnknown):  # the system was closed, which released the lock
                opened.loop.run(acquiring.give_back())
    except BaseException:
        opened.loop.finish(acquiring.give_back)
        raise


def run_in_thread(
    opened: OpenSystem, request: object, key: Key | None, lock: HeldLock | None, deadline: RequestDeadline
) -> RequestOutcome:
    """Do what `NodeRequests.run` does, but call a node function in this thread."""
    nodes, state = opened.connection.nodes, opened.runner.nodes.new_state(request)
    if lock is not None and lock.running_write is not None:
        refused = opened.loop.run(opened.runner.nodes.wait_for_earlier_write(lock, deadline))
        if refused is not None:
            return refused
    if opened.connection.options.state is not None:
        opened.loop.run(opened.runner.nodes.load(state, key, lock, deadline))
    dispatcher = Dispatcher(nodes, key, lock, deadline, is_write=check_request(request)[0])
    while True:
        with dispatcher.one() as attempt, state.for_attempt():
            handler = nodes.handler(attempt.pick)
            if handler is None:
                opened.loop.run(attempt.send(opened.connection.servers.sender, request))
            else:
                with token_set(attempt.token):
                    result = handler(request)
                    attempt.note_result(_awaited(opened, result) if inspect.isawaitable(result) else result)
        if dispatcher.outcome is not None and state.current is not None:
            return opened.loop.run(opened.runner.nodes.finish(dispatcher.outcome, state, lock))
        if dispatcher.outcome is not None:
            return with_loss_logged(dispatcher.outcome, lock)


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
