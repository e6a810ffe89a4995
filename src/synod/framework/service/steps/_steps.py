"""The steps of a write. `_loops` puts them in order.

    read_body   buffers the body, before any key is held
    take_key    waits in memory for a key of this instance, or finds that another instance owns it
    begin       in place of `take_key`, starts a write without a key. A retry first waits for its earlier attempt
    forward     makes one attempt at that owner (`_forwarder`). Ownership can change at any moment, so `take_key` follows again
    run         calls the handler, whose response passes through `_response_guard`
    conclude    deals with a handler that has failed, or has not finished its response

Every write takes these steps. A call costs about 0.5% of a small request, so everything that only some writes need is behind a
condition. `python -m bench.calls` counts the calls, and a test keeps their number down.

The lease's deadline is not cached, because a reconnection can shorten the session timeout. The run, the turn, the execution,
the body and the response are separate objects, because `Run` is public, and the simulator and `KeyedRequests` use the parts
separately.
"""

import sys
import time
from asyncio import AbstractEventLoop
from functools import partial
from typing import Final

from synod.formats.services import Instance, shard_of
from synod.framework.http.asgi import LEFT, UPLOAD_S, Problem, Send
from synod.framework.runs import AUTOMATIC_KEY_PREFIX, CURRENT_RUN, Run, is_creation_key, is_resource_key
from synod.framework.service.hosting import FirstIterationHook, close_streams, contain_exits, install_generator_hook
from synod.framework.service.instance import AutomaticKey, LocalInstance
from synod.framework.service.kinds import PATIENCE_S, Handler, Write
from synod.framework.service.retries import RequestCalls, hide_automatic_key, ids_of
from synod.framework.shards import CallerLeft, Elsewhere, Execution, KeyBusy, KeylessTurn, KeyTurn

from ._forwarder import Forwarder
from ._response_guard import ResponseGuard
from ._unfenced import warn_if_unfenced
from ._wait import KeyWait

_GAVE_UP_S: Final = 1.0
"""A caller that disconnects after so long in a queue has timed out, which is as bad as a 423."""


class Steps:
    """One write on its way through one instance. `loop` is the running event loop, and `send` receives the response.

    Attributes:
        owner: the other instance that `take_key` has found last.
        response: of the latest run.
    """

    __slots__ = (
        "_automatic_key",
        "_forwarder",
        "_instance",
        "_loop",
        "_moved",
        "_send",
        "_wait",
        "_write",
        "owner",
        "response",
    )

    _moved: Elsewhere | None
    owner: Instance
    response: ResponseGuard

    def __init__(self, instance: LocalInstance, loop: AbstractEventLoop, write: Write, send: Send) -> None:
        self._instance = instance
        self._loop = loop
        self._write = write
        self._send = send
        self._wait: KeyWait | None = None  # most writes get their key at once
        self._forwarder: Forwarder | None = None
        self._automatic_key: AutomaticKey | None = None

    async def read_body(self) -> None:
        """Buffer the body, and identify the write.

        Raises:
            Problem: the write is not acceptable.
        """
        write, upload = self._write, self._write.upload
        chain = write.chain
        if chain and write.has_key and self._instance.service + write.key in chain and write.keyed.busy != "share":
            raise _waits_for_itself(write.key if is_resource_key(write.key) else f"of {write.method} {write.path}")
        await upload.read(UPLOAD_S, write.app, write.scope, write.max_body_bytes)
        if chain or write.is_local or b"idempotency-key" in upload.headers:
            write.ids = ids_of(write)

    async def begin(self) -> Execution:
        """Start a write that needs no owner.

        Raises:
            Problem: an earlier attempt with its `Idempotency-Key` did not end in time.
        """
        write, ownership = self._write, self._instance.ownership
        turn = KeylessTurn(ownership.keyless, write.key, f"{write.method} {write.path}")
        if not turn.is_ready:
            try:
                await turn.wait(self._key_wait.left_s, write.upload)
            except (KeyBusy, CallerLeft) as failure:
                raise await self._without_key(failure) from None
        return Execution(self._loop, ownership, turn, write.keyed.run_s, write.ids, write.upload)

    async def take_key(self) -> Execution | None:
        """Start a write that holds its key. Return its execution, or None if `owner` has the key.

        Raises:
            Problem: the key did not become free.
        """
        write, ownership = self._write, self._instance.ownership
        keyed, shards = write.keyed, ownership.shards
        shard = shards[shard_of(write.key, len(shards))]
        if not shard.is_wanted and keyed.busy != "share" and (owner := ownership.other_owner(shard)) is not None:
            self.owner, self._moved = owner, None
            return None
        if (forwarder := self._forwarder) is not None:
            forwarder.check_survivor(ownership.name)
            if self._automatic_key is not None:  # only the instance that runs a write needs its hash
                write.ids = ids_of(write)
        what = f"{write.method} {write.path}"
        turn = KeyTurn(
            self._loop, ownership, shard, write.key, keyed.busy, what, write.ids.idempotency_key, write.upload
        )
        if not turn.is_ready:
            turn.request, wait = write, self._key_wait
            is_contended = keyed.busy != "share" and shard.queue.holder_of(write.key) is not None
            try:
                await turn.wait(wait.left_s, follows_run=forwarder is None or forwarder.follows_run, latest=wait.latest)
            except Elsewhere as moved:
                self.owner, self._moved = moved.instance, moved.with_traceback(None)
                return None
            except (KeyBusy, CallerLeft) as failure:
                if is_contended and (isinstance(failure, CallerLeft) or failure.holder):
                    self._note_contention(failure, waited_s=time.time() - turn.since)
                raise await self._without_key(failure) from None
            if is_contended:
                self._note_contention(None)
        return Execution(self._loop, ownership, turn, keyed.run_s, write.ids, write.upload)

    def _note_contention(self, failure: KeyBusy | CallerLeft | None, waited_s: float = 0.0) -> None:
        write, note = self._write, self._instance.contended.note
        if is_creation_key(write.key):  # only the retries of one request share it
            return
        is_refused = waited_s >= _GAVE_UP_S if isinstance(failure, CallerLeft) else failure and not failure.refused
        if failure and write.kind == "loan" and write.keyed.wait_s <= PATIENCE_S:
            note(write.key, restarts=1)  # its transaction runs again, and then waits for longer
        elif is_refused and write.kind != "stored call":  # that call is delivered later
            note(write.key, refusals=1)
        else:
            note(write.key, waits=1)

    @property
    def _key_wait(self) -> KeyWait:
        self._wait = self._wait or KeyWait(self._loop, self._write.keyed.wait_s)
        return self._wait

    def wait_again(self) -> None:
        """Give the next `take_key` or `begin` the whole wait."""
        self._key_wait.restart()

    def add_automatic_key(self, shares: int) -> None:
        """Let a write to a key be retried, unless it has been forwarded already. Always call `settle_automatic_key` afterward.

        `shares` is the number of instances that share the space for its record. A write without a key gets none: its sender
        has drawn its key at random, whereas its receiver would derive one from the header, and not find the record.
        """
        write, instance = self._write, self._instance
        is_first = self._forwarder is None and write.ids.idempotency_key is None
        if is_first and instance.storage is not None and not is_creation_key(write.key):
            self._automatic_key = instance.keys.saver.automatic_keys.take(write, self._send, shares)
            if self._automatic_key is not None:
                self._send = self._automatic_key.send

    def settle_automatic_key(self) -> None:
        """Account for the record of a write that has ended."""
        if self._automatic_key is not None:
            self._instance.keys.saver.automatic_keys.settle(self._automatic_key, self._write)

    @property
    def forwarder(self) -> Forwarder:
        """The attempts at other instances."""
        self._forwarder = self._forwarder or Forwarder(self._instance, self._write, self._send, self._key_wait)
        return self._forwarder

    async def forward(self) -> bool:
        """Make one attempt at `owner`. Return whether the write is over; otherwise, pause first. See `Forwarder.forward`."""
        forwarder = self.forwarder
        if await forwarder.forward(self.owner, self._moved):
            return True
        await forwarder.pause()
        return False

    async def run(self, handler: Handler, execution: Execution) -> BaseException | None:
        """Call the handler, and end the execution. Return what the handler has raised."""
        if type(sys.get_asyncgen_hooks().firstiter) is not FirstIterationHook:
            install_generator_hook()
            contain_exits()
        write, run = self._write, execution.run
        assert run is not None
        if run.idempotency_key is not None:
            handler = self._with_calls(handler, run.idempotency_key, run)
        response = self.response = ResponseGuard(write.scope, self._send, execution, run)
        before = CURRENT_RUN.set(run)
        try:
            try:
                await handler(response.send)
            finally:
                if run.streams:
                    await close_streams(run.take_streams())
        except BaseException as error:  # noqa: BLE001 -- `conclude` raises it again
            return execution.end(error)
        else:
            return execution.end(None)
        finally:
            CURRENT_RUN.reset(before)

    def _with_calls(self, handler: Handler, idempotency_key: str, run: Run) -> Handler:
        write = self._write
        calls = RequestCalls(idempotency_key, write, run)
        if write.kind == "call":
            calls.ids = self._instance.keys.call_ids(calls)
        elif write.kind == "request" and idempotency_key.startswith(AUTOMATIC_KEY_PREFIX):
            hide_automatic_key(write.scope)
        return partial(calls.serve, handler)

    async def conclude(self, error: BaseException | None) -> None:
        """Finish the response of the last run.

        Raises:
            Problem: the caller must get this response instead of the handler's.
            BaseException: the error, unless it was dealt with.
        """
        instance, response = self._instance, self.response
        response.outer_state.update(response.state)
        if error is not None or not response.is_over:
            await response.conclude(error, instance.service, is_fenced=instance.ownership.settings.fenced)
        elif instance.ownership.settings.fenced and response.is_unchecked:
            warn_if_unfenced(instance, self._write, response.status)

    def after_attempts(self, problem: Problem) -> Problem:
        """Return the response for a write that ends with a problem."""
        return problem if self._forwarder is None else self._forwarder.after_attempts(problem)

    async def _without_key(self, failure: KeyBusy | CallerLeft) -> Problem:
        """Return the response for a write that did not get its key."""
        if isinstance(failure, CallerLeft):
            return Problem(LEFT, "the client disconnected")
        holder, detail, is_applied = failure.holder, str(failure), failure.is_repeat
        if failure.is_repeat:
            other = "another attempt with the same Idempotency-Key is in progress, and may be applied."
            detail = f"{other} This attempt failed: {failure.cause}. Try again later."
        elif self._instance.storage and (idempotency_key := self._write.ids.idempotency_key):
            is_applied = await self._instance.storage.has_record(self._write, idempotency_key)
            detail = f"{failure.cause}. This attempt was not applied; try again later."
        return Problem(
            409 if failure.refused else 423 if holder else 503,
            detail,
            applied=is_applied,
            retry_after_s=1,
            more={} if holder is None else {"since": holder.since, "request": holder.what},
        )


def _waits_for_itself(key: str) -> Problem:
    return Problem(
        409,
        f"this request needs the key {key}, but it was sent by the request that holds that key, so it would wait for "
        "itself. Do the work directly in the calling request.",
    )
