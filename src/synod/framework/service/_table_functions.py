"""What `@app.transaction` and `@app.task` return: the function itself, with `send` and `send_after`.

A `tasks.StoredFunction` stores the calls that are sent, and runs them.
"""

import contextlib
import functools
import inspect
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, Concatenate, Protocol, Self, overload

from synod.base import UserError
from synod.framework.http.asgi import layer_with, separate_commit
from synod.framework.tables import Catalog, run_transaction, run_transaction_blocking
from synod.runtime.must_await import must_await

from .tasks import StoredFunction


class Task[**P, R_co](Protocol):
    """A function that a transaction can send. Create it with `Service.task`.

    Example:
        ```python
        @app.task
        def send_mail(to: str) -> None: ...


        send_mail.send(user.email)  # in a transaction
        ```
    """

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Run the function now, as a test or another task may. A transaction must send it instead."""
        ...

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Store a call with the current transaction, and run it after the commit. Do not await this method.

        The call is retried until it succeeds or is set aside. Calls have no order, and their results are discarded. The
        arguments are stored as JSON, and are converted by their annotations. A task can send too, and its calls are stored
        when it succeeds.

        Args:
            *args: The positional arguments of the function.
            **kwargs: The keyword arguments of the function.

        Raises:
            UserError: The calling code is neither in a transaction nor in a task, or an argument is invalid.
        """
        ...

    def send_after(self, seconds: float | timedelta, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Store a call as `send` does, and run it after a delay. The call cannot be canceled.

        Args:
            seconds: The delay, as a number or a `timedelta`, of at most 10 years. A negative delay counts as 0.
            *args: The positional arguments of the function.
            **kwargs: The keyword arguments of the function.

        Raises:
            UserError: The delay is invalid, or `send` would raise this error.
        """
        ...


class TransactionFunction[**P, R_co](Protocol):
    """A function that changes records atomically, wherever it is called. Create it with `Service.transaction`.

    Example:
        ```python
        @app.transaction
        async def deposit(name: str, amount: int) -> None:
            account = await accounts.get(name) or await accounts.add(Account(name=name))
            account.balance += amount


        await deposit("ann", 5)
        deposit.send_after(60, "ann", 5)  # in a transaction
        ```
    """

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Run the function in this process, as often as needed, and commit its changes.

        In another transaction, the function joins it. Its changes are then undone if it raises an exception.

        Each attempt gets copies of the dicts, lists and sets among its arguments, and the last attempt's changes are merged into
        yours. Before a restart, its assignments to records and other models are undone. That applies to the first 10,000 such
        objects in the arguments. Tuples and read-only mappings, such as a `frozendict`, are looked into. In another mapping, such
        as a `ChainMap`, only records are found. Objects of other classes, such as a queue, are not looked into.

        Other code may use an argument during the call, and synod cannot always tell who has changed it:

        - In a record, synod recognizes the fields that other tasks, requests and transactions assign. An assignment by a
          thread of your own counts as the function's, and is undone before a restart. So does any change inside a list or a
          dict of a record that the function has passed to `add` or `put`.
        - In any other dataclass or model, a thread of your own counts as other code, whose assignments are not undone. Other
          code that reads such an object sees the function's assignments being undone.
        - If the function and other code change the same key of a dict, or take items from the same list, the function runs
          again with the new contents.
        - Once an object has been an argument, its class reports assignments to synod, which takes about a microsecond each.

        A record that was loaded before the transaction is read-only, also as an argument. An object that the function has
        passed to `add` or `put` becomes read-only with the commit.

        If a joined call fails after concurrent code has used a table or assigned a field, the whole transaction fails. If that
        code has only changed a list, dict or set in a record, its change is undone too.

        Raises:
            UserError: Nothing was saved, because the function changed a record that was loaded before the transaction. Or a
                conflict requires a restart, and the function gets an iterator or a file, or an argument has a change that cannot be undone.
            NotApplied: Nothing was saved, because of an outage, an invalid record, or other transactions that kept winning.
            OutcomeUnknown: The store did not confirm the commit.
        """
        ...

    @overload
    def __get__(self, instance: None, owner: type, /) -> Self: ...
    @overload
    def __get__[S, **Q, R](
        self: TransactionFunction[Concatenate[S, Q], R], instance: S, owner: type | None = None, /
    ) -> Callable[Q, R]: ...

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Store a call as `Task.send` does. Its changes are applied exactly once."""
        ...

    def send_after(self, seconds: float | timedelta, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Store a call that runs after a delay: see `Task.send_after`."""
        ...


def as_transaction(catalog: Catalog, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that each call is a transaction."""
    name = function.__qualname__

    @functools.wraps(function)
    async def call(*args: object, **kwargs: object) -> object:
        with _counted(catalog, name):
            return await run_transaction(catalog, name, function, args=args, kwargs=kwargs)

    def run_blocking(*args: object, **kwargs: object) -> object:
        if inspect.isawaitable(result := function(*args, **kwargs)):
            raise UserError(f"{name} returned an awaitable, which would run outside the transaction. Use `async def`.")
        return result

    @functools.wraps(function)
    def call_blocking(*args: object, **kwargs: object) -> object:
        with _counted(catalog, name):
            return run_transaction_blocking(catalog, name, run_blocking, args=args, kwargs=kwargs)

    return must_await(call, on_call=catalog.expect) if inspect.iscoroutinefunction(function) else call_blocking


def _counted(catalog: Catalog, name: str) -> contextlib.AbstractContextManager[None]:
    """Count the function's commit as an effect of the calling request, unless it joins that request's transaction."""
    return separate_commit(name) if catalog.transaction() is None else contextlib.nullcontext()


def as_task(catalog: Catalog, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that no transaction calls it directly."""

    def check() -> None:
        if catalog.transaction() is not None:
            name = function.__name__
            raise UserError(f"the task {name} was not called, because a transaction may run twice. Use {name}.send().")

    @functools.wraps(function)
    async def call(*args: object, **kwargs: object) -> object:
        check()
        return await function(*args, **kwargs)

    @functools.wraps(function)
    def call_blocking(*args: object, **kwargs: object) -> object:
        check()
        return function(*args, **kwargs)

    return must_await(call, on_call=catalog.expect) if inspect.iscoroutinefunction(function) else call_blocking


def body_of(function: Callable[..., Any], app: object) -> Callable[..., Any]:
    """Return what a stored call runs: the function without its result, and in a thread with Flask's application context."""

    async def in_loop(*args: object, **kwargs: object) -> None:
        await function(*args, **kwargs)

    def in_thread(*args: object, **kwargs: object) -> Awaitable[object] | None:
        flask = layer_with(app, "app_context")
        with contextlib.nullcontext() if flask is None else flask.app_context():
            return result if inspect.isawaitable(result := function(*args, **kwargs)) else None

    return functools.wraps(function)(in_loop if inspect.iscoroutinefunction(function) else in_thread)


def add_senders(wrapper: Any, stored: StoredFunction | str) -> None:  # noqa: ANN401 -- a function
    """Give a function `send` and `send_after`. A text in place of `stored` says why it cannot be sent."""

    def send_after(seconds: float | timedelta, /, *args: object, **kwargs: object) -> None:
        if isinstance(stored, str):
            raise UserError(f"the call of {wrapper.__name__} was not sent: {stored}")
        stored.send_after(seconds, *args, **kwargs)

    wrapper.send, wrapper.send_after = functools.partial(send_after, 0), send_after
