"""Each mode of a service is a loop around the steps of a write (`_steps`).

    plain_write         read_body, take_key or forward until one succeeds, run, conclude
    transaction_write   the same, but a run that restarts goes back to take_key. Without a key, begin replaces take_key
    edge_write          read_body, then only forward (`_edge_write`)

Start with `serve_write`, which chooses the loop.
"""

from asyncio import AbstractEventLoop, CancelledError, get_running_loop
from collections.abc import Awaitable
from functools import partial
from typing import Any

from synod.formats.services import RESTARTS
from synod.framework.http.asgi import Effects, Problem, Send
from synod.framework.http.peers import MISDIRECTED
from synod.framework.service.instance import LocalInstance
from synod.framework.service.kinds import Handler, Write
from synod.framework.service.saving import Saver, Storage
from synod.framework.service.tasks import DeliveryAttempt
from synod.framework.service.transactions import Attempt, AttemptHandler
from synod.framework.shards import Execution

from ._edge_write import edge_write
from ._steps import Steps


def serve_write(
    instance: LocalInstance, loop: AbstractEventLoop, write: Write, handler: Handler, send: Send
) -> Awaitable[None]:
    """Run a request or a call, at the owner of its key if it has one. `loop` is the running event loop.

    Raises:
        Problem: the write did not run, or its outcome is unknown.
        Broken: the response was cut short.
    """
    if instance.edge is not None:
        return edge_write(instance, loop, write, send)
    if write.keyed.busy == "share":
        shared = handler if instance.storage is None else partial(instance.keys.saver.share, write, handler)
        return plain_write(instance, loop, write, lambda respond: Effects.of(write.scope).count(shared(respond)), send)
    if instance.storage is None:
        return plain_write(instance, loop, write, handler, send)
    saver = instance.keys.saver if write.kind == "call" else instance.saver
    if instance.has_transactions:
        return transaction_write(instance, loop, write, saver, partial(saver.write, write, handler), send)
    return plain_write(instance, loop, write, partial(saver.write, write, handler), send)


async def stored_call_write(instance: LocalInstance, write: Write, function: Handler, send: Send) -> None:
    """Run a stored call like `serve_write`, inside a `DeliveryAttempt`, which limits and counts it."""
    outbox, saver, loop = storage_of(instance).outbox, instance.saver, get_running_loop()
    if instance.is_standby and not all(other.standby for other in instance.ownership.directory.instances.values()):
        raise Problem(
            MISDIRECTED, "this instance has not run the application's lifespan, and is handing its work to others"
        )
    with_key = partial(plain_write, instance, loop, write)
    if instance.has_transactions and not write.is_task:
        with_key = partial(transaction_write, instance, loop, write, saver)
    await DeliveryAttempt(outbox.attempts, write, function, saver.deliver).serve(with_key, send)


async def plain_write(
    instance: LocalInstance, loop: AbstractEventLoop, write: Write, handler: Handler, send: Send
) -> None:
    """Run a write once."""
    steps = Steps(instance, loop, write, send)
    try:
        await steps.read_body()
        while (execution := await steps.take_key()) is None:
            if await steps.forward():
                return
        await steps.conclude(await steps.run(handler, execution))
    except Problem as problem:
        raise steps.after_attempts(problem) from problem.__cause__


async def transaction_write(
    instance: LocalInstance,
    loop: AbstractEventLoop,
    write: Write,
    saver: Saver[Any],
    handler: AttemptHandler,
    send: Send,
) -> None:
    """Run a write as a transaction, as often as it restarts."""
    steps, scope = Steps(instance, loop, write, send), write.scope
    attempt: Attempt = saver.new_attempt(write)
    start = steps.take_key if write.needs_owner else steps.begin
    original = {**scope}  # routers change the scope
    try:
        await steps.read_body()
        while True:
            while (execution := await start()) is None:
                attempt.before_forward()
                if steps.owner.is_atomic:
                    steps.add_automatic_key(len(instance.ownership.directory.instances))
                if await steps.forward():
                    return
            error = await steps.run(partial(handler, attempt=attempt), execution)
            if attempt.progress.restart_reason is None or isinstance(error, CancelledError):
                await steps.conclude(error)
                return
            error = None  # its traceback keeps the handler's resources alive
            scope.clear()
            scope.update(original)
            write.upload.rewind()
            attempt = await _next_attempt(attempt, execution)
            steps.wait_again()
            if write.route_counts is not None:
                write.route_counts[RESTARTS] += 1
    except Problem as problem:
        raise steps.after_attempts(problem) from problem.__cause__
    finally:
        attempt.close()
        attempt.progress.leave_turns()
        steps.settle_automatic_key()


async def _next_attempt(attempt: Attempt, execution: Execution) -> Attempt:
    """Restart a transaction, unless it was canceled or has had an effect while its handler was being unwound."""
    if attempt.progress.has_effects or execution.why:
        why = execution.why or "its handler wrote elsewhere after the rollback"
        what = f"the transaction was rolled back, and was not restarted: {why}."
        raise Problem(503, what, applied=attempt.progress.has_effects, retry_after_s=1)
    return await attempt.next_attempt()


def storage_of(instance: LocalInstance) -> Storage:
    """Return the storage for a write from an instance that has state, or raise `Problem` if this one has none."""
    if instance.storage is None:
        raise Problem(
            503, "an instance runs a version of the application with neither tables nor state", retry_after_s=1
        )
    return instance.storage
