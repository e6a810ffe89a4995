"""Each mode of a service is a loop around the steps of a write (`_steps`).

    plain_write         read_body, take_key or forward until one succeeds, run, conclude
    transaction_write   the same, but a run that restarts goes back to take_key
    edge_write          read_body, then only forward (`_edge_write`)

Start with `keyed_write`, which chooses the loop.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, CancelledError, get_running_loop
from collections.abc import Awaitable
from functools import partial

from synod.formats.services import RESTARTS
from synod.framework.keys.saving import StatefulApp
from synod.framework.keys.transactions import Hold, KeyedAttempt, StatefulHandler, lend, lend_to_peer
from synod.framework.service.asgi import Effects, Problem, Receive, Send
from synod.framework.service.hosting import escape_request_logs
from synod.framework.service.instance import LocalInstance
from synod.framework.service.kinds import Handler, Write
from synod.framework.service.peers import MISDIRECTED
from synod.framework.service.tasks import DeliveryAttempt
from synod.framework.shards import KeyTurn

from ._edge_write import edge_write
from ._steps import Steps

escape_request_logs()


def keyed_write(
    instance: LocalInstance, loop: AbstractEventLoop, write: Write, handler: Handler, send: Send
) -> Awaitable[None]:
    """Run a request or a call when its key is free, here or at the owner of the key. `loop` is the running event loop.

    Raises:
        Problem: the write did not run, or its outcome is unknown.
        Broken: the response was cut short.
    """
    if instance.edge is not None:
        return edge_write(instance, loop, write, send)
    stateful = instance.stateful
    if write.keyed.busy == "share":
        shared = handler if stateful is None else partial(stateful.share, write, handler)
        return plain_write(instance, loop, write, lambda respond: Effects.of(write.scope).count(shared(respond)), send)
    if stateful is None:
        return plain_write(instance, loop, write, handler, send)
    with_state = partial(stateful.write, write, handler)
    return (transaction_write if instance.has_transactions else plain_write)(instance, loop, write, with_state, send)


async def stored_call_write(instance: LocalInstance, write: Write, function: Handler, send: Send) -> None:
    """Run a stored call like `keyed_write`, inside an `DeliveryAttempt`, which limits and counts it."""
    stateful = _stateful_of(instance)
    if instance.is_standby and not all(other.standby for other in instance.ownership.directory.instances.values()):
        raise Problem(MISDIRECTED, "this instance has not run the application's lifespan, and is giving up its keys")
    is_transaction = instance.has_transactions and not write.is_task
    with_key = partial(transaction_write if is_transaction else plain_write, instance, get_running_loop(), write)
    await DeliveryAttempt(stateful.outbox.attempts, write, function, stateful.deliver).serve(with_key, send)


def local_loan(instance: LocalInstance, write: Write, hold: Hold, send: Send) -> Awaitable[None]:
    """Borrow a key for this instance. If this instance owns it, `hold` gets the loan, and otherwise `send` does."""
    stateful = _stateful_of(instance)
    handler = partial(lend, instance.ownership, stateful.store, stateful.lend, hold)
    return plain_write(instance, get_running_loop(), write, lambda _: handler(), send)


def peer_loan(instance: LocalInstance, write: Write, receive: Receive, send: Send) -> Awaitable[None]:
    """Lend a key to another instance, also without `atomic=True`: during a deploy, other instances have that option first."""
    assert write.loan is not None
    stateful = _stateful_of(instance)
    handler = partial(lend_to_peer, instance.ownership, stateful.store, stateful.lend, write.loan.borrower, receive)
    return plain_write(instance, get_running_loop(), write, handler, send)


async def plain_write(
    instance: LocalInstance, loop: AbstractEventLoop, write: Write, handler: Handler, send: Send
) -> None:
    """Run a write once."""
    steps = Steps(instance, loop, write, send)
    try:
        await steps.read_body()
        while (turn := await steps.take_key()) is None:
            if await steps.forward():
                return
        await steps.conclude(await steps.run(handler, turn))
    except Problem as problem:
        raise steps.after_attempts(problem) from problem.__cause__


async def transaction_write(
    instance: LocalInstance, loop: AbstractEventLoop, write: Write, handler: StatefulHandler, send: Send
) -> None:
    """Run a write as a transaction, as often as it restarts."""
    steps, scope = Steps(instance, loop, write, send), write.scope
    attempt = KeyedAttempt(instance.borrower, write.key, write.keyed, write.chain, is_atomic=instance.is_atomic)
    original = {**scope}  # routers change the scope
    try:
        await steps.read_body()
        while True:
            while (turn := await steps.take_key()) is None:
                attempt.release_keys()  # the new owner would wait for the keys that a restart has borrowed here
                if steps.owner.is_atomic:
                    steps.add_automatic_key(len(instance.ownership.directory.instances))
                if await steps.forward():
                    return
            error = await steps.run(partial(handler, attempt=attempt), turn)
            if attempt.restart_reason is None or isinstance(error, CancelledError):
                await steps.conclude(error)
                return
            error = None  # its traceback keeps the handler's resources alive
            scope.clear()
            scope.update(original)
            write.upload.rewind()
            attempt = await _next_attempt(attempt, turn)
            steps.wait_again()
            if write.route_counts is not None:
                write.route_counts[RESTARTS] += 1
    except Problem as problem:
        raise steps.after_attempts(problem) from problem.__cause__
    finally:
        attempt.close()
        steps.settle_automatic_key()


async def _next_attempt(attempt: KeyedAttempt, turn: KeyTurn) -> KeyedAttempt:
    """Restart a transaction, unless it was canceled or has had an effect while its handler was being unwound."""
    if attempt.has_effects or turn.why:
        why = turn.why or "its handler wrote elsewhere after the rollback"
        what = f"the transaction was rolled back, and was not restarted: {why}."
        raise Problem(503, what, applied=attempt.has_effects, retry_after_s=1)
    return await attempt.next_attempt()


def _stateful_of(instance: LocalInstance) -> StatefulApp:
    if instance.stateful is None:
        raise Problem(503, "the owner of the key runs a version of the application without state", retry_after_s=1)
    return instance.stateful
