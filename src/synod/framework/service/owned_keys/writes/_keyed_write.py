"""Takes one write to the instance that owns its key, and runs it there when it is the write's turn.

    1. The body is buffered, before any key is held.
    2. If another instance owns the key, the write is forwarded to it (`_forwarder`). Otherwise the write takes a turn at the
       key, and waits in memory if the key is busy. Ownership can change at any moment, so this step is a loop.
       With `atomic=True`, a forwarded write gets an idempotency key if it has none (`retries._automatic_keys`).
    3. The application runs, and its response passes through `_response_guard`. A transaction may restart at step 2.

Every write runs through `keyed_write`. A call costs about 1% of a small request, so everything that only some writes need is
behind a condition. `python -m bench.calls` counts the calls, and a test keeps their number down.

The lease's deadline is not cached, because a reconnection can shorten the session timeout. The run, the turn, the body
and the response are separate objects, because `Run` is public, and the simulator and `KeyedRequests` use the parts
separately.
"""

from __future__ import annotations

import sys
from asyncio import AbstractEventLoop, CancelledError
from functools import partial

from synod.framework.service.asgi import LEFT, UPLOAD_S, App, BodyRejected, Problem, Receive, Scope, Send, Upload
from synod.framework.service.owned_keys.hosting import (
    FirstIterationHook,
    close_streams,
    contain_exits,
    escape_request_logs,
    install_generator_hook,
)
from synod.framework.service.owned_keys.instance import LocalInstance
from synod.framework.service.owned_keys.retries import (
    OPTIONS_IN_SCOPE,
    AutomaticKey,
    CallId,
    CallIds,
    hide_automatic_key,
    ids_of,
    is_repeatable,
)
from synod.framework.service.owned_keys.transactions import TRANSACTION_IN_SCOPE, Transaction
from synod.framework.service.peers import FUNCTIONS_PREFIX, chain_of
from synod.framework.service.routes import Keyed
from synod.framework.shards import (
    AUTOMATIC_KEY_PREFIX,
    CURRENT_RUN,
    EXTENSION_S,
    NO_IDS,
    CallerLeft,
    DefaultWait,
    Elsewhere,
    KeyBusy,
    KeyTurn,
    Run,
    RunIds,
    shard_of,
)

from ._forwarder import Forwarder
from ._response_guard import ResponseGuard
from ._unfenced import warn_if_unfenced

escape_request_logs()


async def keyed_write(
    instance: LocalInstance,
    loop: AbstractEventLoop,
    app: App,
    scope: Scope,
    receive: Receive,
    send: Send,
    key: str,
    keyed: Keyed,
    max_body_bytes: int | None,
    is_internal: bool,
    *,
    is_atomic: bool = False,
) -> None:
    """Run a write when its key is free, locally or at the owner of the key.

    Args:
        instance: the local instance.
        loop: the running event loop.
        app: handles the request if this instance owns the key.
        scope: the request's ASGI scope.
        receive: yields the request's body.
        send: receives the response.
        key: the key that the request writes to.
        keyed: the route's options, such as how long to wait for the key.
        max_body_bytes: the service's limit for the body.
        is_internal: whether the request came through the internal port, from another instance or from a `Transport`.
        is_atomic: whether the write is a transaction.

    Raises:
        Problem: the write did not run, or its outcome is unknown.
    """
    ownership, upload = instance.ownership, Upload(receive)
    forwarder: Forwarder | None = None
    automatic_key: AutomaticKey | None = None
    chain = chain_of(scope) if is_internal or "synod.chain" in scope else ()
    if chain and instance.service + key in chain and keyed.busy != "share":
        raise _waits_for_itself(key)
    scope[OPTIONS_IN_SCOPE] = keyed
    transaction = Transaction(instance.borrower, key, keyed, chain) if is_atomic else None
    original = {**scope} if is_atomic else scope  # routers change the scope
    try:
        # 1. The body.
        try:
            await upload.read(UPLOAD_S, app, scope, max_body_bytes)
        except BodyRejected as refused:
            raise Problem(refused.status, f"{refused}. The request was not applied.") from refused.__cause__
        ids = ids_of(scope, upload, chain) if chain or b"idempotency-key" in upload.headers else NO_IDS

        shard = ownership.shards[shard_of(key, len(ownership.shards))]
        wait_s = keyed.wait_s
        until = loop.time() + wait_s
        latest = until + EXTENSION_S if type(wait_s) is DefaultWait else 0.0
        while True:
            # 2. The key.
            elsewhere: Elsewhere | None = None
            owner = None if shard.is_wanted or keyed.busy == "share" else ownership.other_owner(shard)
            if owner is None:
                if forwarder is not None:
                    forwarder.check_survivor(ownership.name)
                if automatic_key is not None:  # only the instance that runs a write needs its hash
                    ids = ids_of(scope, upload, chain)
                what = f"{scope['method']} {scope['path']}"
                turn = KeyTurn(loop, ownership, shard, key, keyed.busy, what, keyed.run_s, ids, upload)
                turn.request = None if turn.run else scope
                try:
                    run = turn.run or await turn.wait(
                        wait_s, follows_run=forwarder is None or forwarder.follows_run, latest=latest
                    )
                except Elsewhere as moved:
                    owner, elsewhere = moved.instance, moved
                except (KeyBusy, CallerLeft) as failure:
                    raise await _without_key(failure, instance, key, ids, scope) from None
            if owner is not None:
                if transaction is not None:  # the new owner would wait for the keys that a restart has borrowed here
                    transaction.release_keys()
                    is_first = forwarder is None and ids.idempotency_key is None
                    if is_first and owner.is_atomic and is_repeatable(key, keyed) and instance.stateful:
                        automatic_key = instance.stateful.automatic_keys.take(
                            scope, send, len(ownership.directory.instances)
                        )
                        if automatic_key is not None:
                            ids, send = RunIds(automatic_key.text, None, chain), automatic_key.send
                forwarder = forwarder or Forwarder(
                    instance, scope, upload, send, key, keyed, ids, until, latest, is_internal
                )
                if await forwarder.forward(owner, elsewhere):
                    return
                original["headers"] = scope["headers"]  # a restart must keep the mark of a resent write
                wait_s = await forwarder.pause()
                continue

            # 3. The run.
            if type(sys.get_asyncgen_hooks().firstiter) is not FirstIterationHook:
                install_generator_hook()
                contain_exits()
            handler = app if ids.idempotency_key is None else _with_call_ids(app, ids.idempotency_key, scope, run)
            response = ResponseGuard(scope, send, turn, run)
            if transaction is not None:
                scope[TRANSACTION_IN_SCOPE] = transaction
            before = CURRENT_RUN.set(run)
            error: BaseException | None = None
            try:
                try:
                    await handler(scope, upload.receive, response.send)
                finally:
                    if transaction is None or transaction.restart_reason is None:
                        response.outer_state.update(response.state)
                    if run.streams:
                        await close_streams(run.take_streams())
            except BaseException as raised:  # noqa: BLE001 -- `conclude` raises it again
                error = raised
            error = turn.end(error)
            CURRENT_RUN.reset(before)
            if transaction is None or transaction.restart_reason is None or isinstance(error, CancelledError):
                break
            error = None  # its traceback keeps the handler's resources alive
            scope.clear()
            scope.update(original)
            upload.rewind()
            transaction = await _next_attempt(transaction, turn)
            wait_s, until = keyed.wait_s, loop.time() + keyed.wait_s

        if error is not None or not response.is_over:
            await response.conclude(error, instance.service, is_fenced=ownership.settings.fenced)
        elif ownership.settings.fenced and not (run.has_used_state or run.blocks or run.calls or turn.why):
            warn_if_unfenced(instance, scope, key, keyed, response.status, is_atomic=is_atomic)
    except Problem as problem:
        raise problem if forwarder is None else forwarder.after_attempts(problem) from problem.__cause__
    finally:
        if transaction is not None:
            transaction.close()
            if automatic_key is not None and instance.stateful:
                instance.stateful.automatic_keys.settle(automatic_key, scope)
        if upload.must_close:
            upload.close()


def _with_call_ids(app: App, idempotency_key: str, scope: Scope, run: Run) -> App:
    if idempotency_key.startswith(AUTOMATIC_KEY_PREFIX):
        hide_automatic_key(scope)
    call = CallId.of(scope) if scope["path"].startswith(FUNCTIONS_PREFIX) else None
    if call is not None:
        run.note_is_call()
    return partial(CallIds(idempotency_key, scope, run, call).serve, app)


async def _next_attempt(transaction: Transaction, turn: KeyTurn) -> Transaction:
    """Restart a transaction, unless it was canceled or has had an effect while its handler was being unwound."""
    if transaction.has_effects or turn.why:
        why = turn.why or "its handler wrote elsewhere after the rollback"
        what = f"the transaction was rolled back, and was not restarted: {why}."
        raise Problem(503, what, applied=transaction.has_effects, retry_after_s=1)
    return await transaction.next_attempt()


def _waits_for_itself(key: str) -> Problem:
    return Problem(
        409,
        f"this request needs the key {key}, but it was sent by the request that holds that key, so it would wait for "
        "itself. Do the work directly in the calling request.",
    )


async def _without_key(
    failure: KeyBusy | CallerLeft, instance: LocalInstance, key: str, ids: RunIds, scope: Scope
) -> Problem:
    """Return the response for a write that did not get its key."""
    if isinstance(failure, CallerLeft):
        return Problem(LEFT, "the client disconnected")
    holder, detail, is_applied = failure.holder, str(failure), failure.is_repeat
    if failure.is_repeat:
        other = "another attempt with the same Idempotency-Key is in progress, and may be applied."
        detail = f"{other} This attempt failed: {failure.cause}. Try again later."
    elif instance.stateful and ids.idempotency_key:
        is_applied = await instance.stateful.has_record(key, ids.idempotency_key, scope)
        detail = f"{failure.cause}. This attempt was not applied; try again later."
    return Problem(
        409 if failure.refused else 423 if holder else 503,
        detail,
        applied=is_applied,
        retry_after_s=1,
        more={} if holder is None else {"since": holder.since, "request": holder.what},
    )
