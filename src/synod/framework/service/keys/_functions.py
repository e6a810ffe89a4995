"""Keyed functions, whose calls run in the instance that owns their key: `@service.writes(key="/orders/{order_id}")`.

A call is a `Write`, whose path contains the function's name and the parameters of the key:

    await pay("o-17", 500)    /.synod/functions/pay/o-17    {"order_id": "o-17", "cents": 500}

So a call waits for its key, and is forwarded or rejected, like any other write. Start with `KeyedFunction.__call__`,
then `service._calls`, then `tasks.Functions.run`.
"""

import asyncio
import functools
import json
from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from typing import Any, Final, Protocol, overload
from weakref import WeakKeyDictionary

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.framework.directory import KEY_BYTES_MAX, KeyTooLong
from synod.framework.http.asgi import UNAPPLIED, Receive, Send, Upload, separate_commit
from synod.framework.http.peers import FUNCTIONS_PREFIX, Broken, Headers, own_chain
from synod.framework.runs import current_gate
from synod.framework.service.hosting import on_loop
from synod.framework.service.kinds import Write
from synod.framework.service.routes import (
    PARAMETER,
    BadKeyArgument,
    Keyed,
    argument_in_path,
    argument_text,
)
from synod.framework.service.tasks import CallLimits, CallResult, FunctionHost, StoredFunction
from synod.runtime.annotations import signature_of
from synod.runtime.must_await import must_await

from ._slash_spellings import SlashSpellings
from .retries import CHANGED, current_calls
from .transactions import Savepoint, current_savepoint

_spellings: Final[WeakKeyDictionary[CallServer, SlashSpellings]] = WeakKeyDictionary()


class CallServer(FunctionHost, Protocol):
    """What a keyed function needs of its service: `_calls.Calls`."""

    async def call(self, new_write: Callable[[Receive], Write], send: Send) -> None:
        """Serve a call from this process."""
        ...


class KeyedFunction[**P, R]:
    """A function whose calls run one at a time for each key, in the instance that owns the key.

    Create one with the decorator `Service.writes`. Its arguments and result travel as JSON, and are converted by
    their annotations.

    With `key="/kv/{name}"`, the arguments `a/b` and `a%2Fb` both have the key `/kv/a%2Fb`. While that key has state, a
    process that has run one spelling refuses the other. With `{name:path}`, they have separate keys, as in a route.
    `{name:str}` declares that they are the same ID. A key can also have the types `int`, `float` and `uuid`.

    An argument that cannot be part of the key, such as an empty string, raises `UserError`. Unless you catch it, a read
    gets 404, and so does a write with `atomic=True` that has had no effect.

    Annotations let you pass models, dataclasses, `datetime`, `Decimal`, `UUID` or `dict[int, str]`. Plain JSON values
    are not validated: a string that you pass for a `UUID` stays a string.

    Once the function has started, it runs to completion even if its caller is canceled. A call that is canceled while
    it waits leaves the queue for its key. If another instance owns the key, the cancellation may arrive too late, and
    the function may still run.

    With `atomic=True`, a call from a WebSocket, a background task, your own thread or a stream that has begun is a
    separate transaction. Other services and `synod.fenced` blocks commit separately, and a rollback does not undo them.
    A function that has joined a transaction can use neither `synod.fenced` nor `Run.save`.
    If it raises a redirect that the handler does not catch, the whole transaction is discarded.

    With `atomic=False`, each awaited call commits separately, under an idempotency key that is derived from its
    request's. These rules apply to a retry:

    - With state, it gets the first results of all calls up to the last one that changed something, even if their
      arguments differ. Later calls run again, so a payment that was declined can succeed after a deposit. A call that
      raised an exception runs again too.
    - `synod.fenced` in a function recognizes the repeat. HTTP requests that a handler sends are not covered.
    - A stored call keeps its results while it is retried, unless no attempt uses them for about 16 minutes. To poll
      another key there, use `Service.state_of`, which always returns the current state.
    - If the handler undoes a call, as with a refund, its retries get 409, and the client needs a new `Idempotency-Key`.
      synod detects this only in a service with state, and only if the same handler undoes the call on the same key.
      Suppose that a job refunds a debit instead. A retry then gets the debit's stored result, and continues as if
      the account had paid.
    - The request's own state may have changed, so the handler can take another branch than in its first attempt.
    - In a route without a key, a retry with another body gets 422, but another path or query is a new request.

    Example:
        ```python
        @billing.writes(key="/orders/{order_id}")
        async def pay(order_id: str, cents: int) -> dict: ...


        await pay("o-17", 500)
        ```

    Attributes:
        name: The name of the function, which is unique within its service.
        function: The undecorated function. Calling it directly does not acquire the key.
    """

    def __init__(
        self,
        caller: CallServer,
        function: Callable[P, Any],
        keyed: Keyed,
        name: str | None = None,
        limits: CallLimits | None = None,
    ) -> None:
        own_name: str = getattr(function, "__name__", "")  # `StoredFunction` rejects what is not a function
        spellings = _spellings.setdefault(caller, SlashSpellings(caller.name))
        self._targets = _KeyTargets(caller.name, name or own_name, keyed.key or "", spellings)
        self.limits = limits or CallLimits()
        self.stored = StoredFunction(caller, function, keyed, self._targets, name=name, limits=self.limits)
        if not keyed.key:
            raise UserError(f"{function.__name__} needs a key, such as key='/orders/{{order_id}}'")
        signature, names = signature_of(function), self._targets.arguments
        if not names or any(name not in signature.parameters for name in names):
            raise UserError(
                f"the key {keyed.key!r} must contain at least one parameter, and only parameters of "
                f"{function.__name__}{signature}"
            )
        self.name = self.stored.name
        self.function = function
        self.keyed = keyed
        self.codec = self.stored.codec
        self._caller = caller
        functools.update_wrapper(self, function)

    @property
    def template(self) -> str:
        """The template of the calls' paths."""
        return self.stored.template

    async def run(self, arguments: dict[str, Any]) -> R:
        """Run the function itself, with the arguments that a call has sent by name."""
        result: R = await self.stored.run(arguments)
        return result

    @must_await
    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function in the instance that owns its key, and wait for the result.

        In a write of a service with `atomic=True`, the function runs in this process, and joins the write's commit. If it
        raises an exception or is canceled, its changes are discarded, and you get the exception itself. A function with
        `busy="share"` never joins. The rest of this description is about calls that do not join a transaction.

        Once the function has started, it runs to completion even if this call is cancelled. In the retry of a
        request with an `Idempotency-Key`, a call that has already changed state returns its stored result.

        A call is identified by its request, its function, its key, and its position among such calls. This covers
        nested calls, functions of another service, and writes without a key. It excludes threads that do not inherit
        the request's context, and tasks that outlive the request. In a retry:

        - A call that changed nothing returns its first result if a later call changed something in the same service,
          and runs again otherwise. That needs state, excludes `busy="share"`, and covers 32 KiB of results before each
          change. More than that logs a warning.
        - A call that raised before it saved runs again. If the handler itself repeats a failed call with equal
          arguments, the two count as one.
        - A call with other arguments gets the first result, and logs a warning, so a loop over one key must not skip
          the items of an earlier attempt. It raises `OutcomeUnknown` instead if the credentials differ too, or with
          `synod.fenced` without state. In a route without a key, other credentials or another body are enough.
        - A call raises `OutcomeUnknown` if the request has another host name or other headers, and its idempotency key
          has fewer than 20 characters, or is in its URL or body. A random UUID in the body lets tokens differ.
        - Calls that change their order are matched by their arguments within 8 positions. If the first attempt made
          only some of them, one can be skipped, and another then raises `OutcomeUnknown`.
        - A call raises `OutcomeUnknown`, and is not repeated, if its result was larger than 64 KiB, or if the handler
          changed the same key again while handling an exception, as with a refund.
        - If other code in the handler changed the same key again, the retry must repeat that call too. Otherwise it
          gets 409 instead of a success, and its own state is not saved. Its other effects remain.

        If the handler does not catch one of these errors, the client gets 409 or 422 with `"applied": "perhaps"`.

        Args:
            *args: The positional arguments of the function.
            **kwargs: The keyword arguments of the function.

        Returns:
            The function's result, after a round trip through JSON.

        Raises:
            NotApplied: The function did not run, for example because the key stayed busy, or its state was not saved.
                It is safe to retry.
            OutcomeUnknown: The function may have run, but its instance failed or the function was cancelled.
            CallFailed: The function raised an exception.
            UserError: The service has not started, or an argument is neither JSON nor of its annotated type.
                Testing the truth of a call without `await` also raises this error, and the function does not run.
        """
        to, body, arguments = self.stored.encode(args, kwargs)
        path = FUNCTIONS_PREFIX + to
        savepoint = None if self.keyed.busy == "share" else current_savepoint(self._caller.name)
        if savepoint is not None and (result := await self._join(savepoint, path, arguments)) is not None:
            return self.codec.decode_result(json.loads(result))  # type: ignore[no-any-return]
        if (
            (catalog := self._caller.catalog) is not None
            and (transaction := catalog.transaction())
            and not transaction.other_changes
        ):
            raise UserError(
                f"{self.name} was not called, because it would commit separately, and once for each attempt of the "
                "calling function with @app.transaction. Use a table there, or send the function."
            )
        if (gate := current_gate()) is not None:
            await gate.confirm()
        with separate_commit(self.name):
            return await self._call(path, body)

    async def _join(self, savepoint: Savepoint, path: str, arguments: dict[str, Any]) -> bytes | None:
        """Run the function here, as a part of the caller's transaction. Return None if that has committed."""
        attempt = savepoint.attempt
        try:
            found = attempt.table.find("POST", path, "")
        except KeyTooLong:
            attempt.refuse(KeyTooLong(self._too_long()))
        if found is None or not found[1]:
            attempt.refuse(BadKeyArgument(f"{self.name} was not called: its arguments do not fit {self.keyed.key}."))

        async def run() -> bytes:
            return self.codec.encode_result(await self.run(arguments))

        return await on_loop(attempt.loop, savepoint.call(self.name, found[1], self.keyed, run))

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Store a call with the current write, and run it once that write has been saved. Do not await this method.

        The call is retried until it succeeds or is set aside. Its changes to state and its own sends are applied exactly
        once, but the function's body may run more than once. Calls have no order, and their results are discarded.

        No part of the key may be `None`, and no argument may contradict its annotation, such as a `float` for a
        `Decimal`. The function must not use `Run.save`. `Service.writes` limits the concurrency and the attempts.
        Repeated errors are logged once per minute.

        Every attempt has the same `synod.current_run().idempotency_key`, which `synod.fenced` uses too. Without
        `atomic=True` or tables, a route can send only if it has a key or `synod.creates()`. To send from a read, a job
        or a script, put the `send` into a keyed function, and await that function. With tables, a function with
        `@app.transaction` can send too.

        Args:
            *args: The positional arguments of the function.
            **kwargs: The keyword arguments of the function.

        Raises:
            UserError: The calling code is not in a write of this service that can still save state, an argument is
                invalid, the write exceeds 100 calls or 64 KiB, or the function has `busy="share"` or `"replace"`.
            LockLost: The current write has lost its key.
        """
        self.send_after(0, *args, **kwargs)

    def send_after(self, seconds: float | timedelta, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Store a call as `send` does, and run it after a delay. The call cannot be canceled.

        Args:
            seconds: The delay, as a number or a `timedelta`, of at most 10 years. A negative delay counts as 0.
            *args: The positional arguments of the function.
            **kwargs: The keyword arguments of the function.

        Raises:
            UserError: The delay is invalid, or `send` would raise this error.
            LockLost: The current write has lost its key.
        """
        if self.keyed.busy in ("share", "replace"):
            raise UserError(
                f'the call of {self.name} was not sent: a stored call waits for its key, and the function has busy="'
                f'{self.keyed.busy}". Remove that option, or await the function.'
            )
        self.stored.send_after(seconds, *args, **kwargs)

    def key_for(self, /, **arguments: object) -> str:
        """Return the key of a call, for `Service.state_of` and `Service.watch`.

        Unlike an f-string, this also works for an enum, or for an ID that contains a slash.

        Args:
            **arguments: A value for each parameter in the key template.

        Returns:
            The key, such as `/wallets/a%2Fb` for `credit.key_for(user="a/b")`.

        Raises:
            UserError: The arguments do not fit the key template.
        """
        if arguments.keys() != self._targets.parameters.keys():
            raise UserError(f"key_for needs exactly the parameters of {self.keyed.key}, got {sorted(arguments)}")
        sent = json.loads(self.codec.encode_arguments(arguments))
        texts = {name: argument_text(value, as_json=sent[name]) for name, value in arguments.items()}
        return self._targets.key_of(texts)

    def _too_long(self) -> str:
        names = " or ".join(f"`{name}`" for name in self._targets.arguments)
        return (
            f"{self.name} was not called: its argument {names} makes the key longer than {KEY_BYTES_MAX:,} bytes. Use a "
            "shorter ID."
        )

    async def _call(self, path: str, body: bytes) -> R:
        outcome, ids = CallResult(), current_calls()
        if ids is None:
            return await self._send(path, [], body, outcome)
        call = ids.take(self, path, body)
        headers = ids.headers_for(self._caller.name, call)
        try:
            return await self._send(path, headers, body, outcome)
        except (SynodError, asyncio.CancelledError) as error:
            if CHANGED not in outcome.header_list:
                ids.give_back(self, path, body, call)
            if outcome.status == 422:  # from `synod.fenced`, or from a stored result of another request
                raise OutcomeUnknown(
                    f"{self.name} was not called again: a request with the same Idempotency-Key has already called it, "
                    "but with other arguments, credentials or headers. Pass the same arguments in every attempt."
                ) from error
            raise
        finally:
            ids.note_response(
                self._caller.name, call, headers, outcome.status, outcome.headers, b"".join(outcome.parts)
            )

    async def _send(self, path: str, headers: Headers, body: bytes, outcome: CallResult) -> R:
        try:
            await self._caller.call(functools.partial(new_call, path, headers, body, own_chain()), outcome.send)
        except Broken as broken:  # in the middle of the response
            raise OutcomeUnknown(f"{self.name} may have run, but its result was lost: {broken}") from broken
        is_rejected = outcome.status == 414 and UNAPPLIED in outcome.headers.items()
        if is_rejected and len(path.encode()) > KEY_BYTES_MAX:  # otherwise a nested call has the long key
            raise NotApplied(self._too_long())
        return self.codec.decode_result(outcome.result(self.name))  # type: ignore[no-any-return]


class _KeyTargets:
    """The `tasks.Targets` of a keyed function: the arguments that are parameters of its key."""

    def __init__(self, service: str, function: str, key: str, spellings: SlashSpellings) -> None:
        self.parameters = {found[1]: found[0] for found in PARAMETER.finditer(key)}
        self.arguments = tuple(self.parameters)
        self._service, self._function, self._key = service, function, key
        self._spellings = spellings
        self._untyped = [name for name, parameter in self.parameters.items() if ":" not in parameter]

    def choose(self, texts: Mapping[str, str]) -> str:
        return "/".join([self._key_part(texts[name], parameter=text) for name, text in self.parameters.items()])

    def admit(self, arguments: Mapping[str, object]) -> None:
        self._spellings.admit(self._function, [(name, str(arguments.get(name))) for name in self._untyped])

    def fits(self, target: str, texts: Mapping[str, str]) -> bool:
        return target == self.choose(texts)

    def key_of(self, texts: Mapping[str, str]) -> str:
        return PARAMETER.sub(lambda found: self._key_part(texts[found[1]], parameter=found[0]), self._key)

    def _key_part(self, text: str, *, parameter: str) -> str:
        try:
            return argument_in_path(text, parameter=parameter, function=self._function)
        except BadKeyArgument as error:
            if (savepoint := current_savepoint(self._service)) is not None:
                savepoint.attempt.refuse(error)
            raise


class FunctionDecorator(Protocol):
    """What `Service.writes` returns."""

    @overload
    def __call__[**P, R](self, function: Callable[P, Awaitable[R]], /) -> KeyedFunction[P, R]: ...

    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> KeyedFunction[P, R]: ...


def new_call(path: str, headers: Headers, body: bytes, chain: tuple[str, ...], receive: Receive) -> Write:
    """Return the write of an awaited call. `receive` returns when its caller has left."""
    write = Write("call", path, headers, Upload(receive, body))
    write.function, write.chain = path.removeprefix(FUNCTIONS_PREFIX).partition("/")[0], chain
    return write
