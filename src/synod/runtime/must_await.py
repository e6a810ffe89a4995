"""`must_await`: a forgotten `await` raises an error, instead of passing a check such as `if check_password(...)`.

A coroutine is always true, and its type cannot be subclassed. So both the function and its coroutine are proxies. Their
`__class__` is that of the original, because frameworks ask `inspect` whether to await a call or to run it in a thread.
"""

import asyncio
import functools
import inspect
from collections.abc import Callable, Coroutine, Generator
from types import CoroutineType, FunctionType, MethodType
from typing import Any, Final, NoReturn

from synod.base import UserError

_ADVICE: Final = (
    "Put `await` before the call. In a thread or a plain `def` function, use the blocking form: "
    "`table.blocking` for a table, `synod.process_cell()` for a client, or `DistributedSystem`. Pass your own async function "
    "to asyncio.run()."
)


def must_await[**P, R](
    function: Callable[P, Coroutine[Any, Any, R]], *, on_call: Callable[..., None] | None = None
) -> Callable[P, Coroutine[Any, Any, R]]:
    """Make an `async def` function or method raise `UserError` when the truth of a call is tested before it is awaited.

    The error names the function. For a `__call__` method, it uses the `__name__` of the object. `on_call` gets each
    `UnawaitedCall` with its positional arguments, so that a transaction can ask later whether the call was forgotten.
    """
    return CoroutineFunction(function, on_call)


def returns_coroutine[**P, R](function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    """Apply `must_await` to a plain function that returns a coroutine, and let `inspect` take it for an `async def`.

    Otherwise a framework would call it in a thread, and drop the coroutine.
    """
    proxy, code = CoroutineFunction(function, None), function.__code__
    vars(proxy)["__code__"] = code.replace(co_flags=code.co_flags | inspect.CO_COROUTINE)  # only inspected, never run
    return proxy


class CoroutineFunction:
    """An `async def` function that returns an `UnawaitedCall`."""

    __slots__ = ("__dict__", "__weakref__", "_function", "_is_call_method", "_name", "_on_call")

    def __init__(self, function: Callable[..., Any], on_call: Callable[..., None] | None) -> None:
        self._function, self._name, self._on_call = function, function.__qualname__, on_call
        self._is_call_method = function.__name__ == "__call__"
        functools.update_wrapper(self, function)

    def __call__(self, /, *args: object, **kwargs: object) -> Any:  # noqa: ANN401 -- `must_await` restores the signature
        """Return the function's coroutine, without a truth value."""
        coroutine = self._function(*args, **kwargs)
        name = getattr(args[0], "__name__", self._name) if self._is_call_method else self._name
        call = UnawaitedCall(coroutine, name)
        if self._on_call is not None:
            self._on_call(call, *args)
        return call

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        return self if instance is None else MethodType(self, instance)

    @property  # type: ignore[misc]  # object declares it writable
    def __class__(self) -> type:
        return FunctionType

    def __getattr__(self, name: str) -> object:
        return getattr(self._function, name)

    def __reduce__(self) -> str:
        return self._name  # like a function, it is pickled by name and never copied

    def __repr__(self) -> str:
        return repr(self._function)


class UnawaitedCall:
    """A coroutine without a truth value. Python's own errors, such as that for a `for` loop over it, show the class name.

    It has no `__iter__` and no `__dict__`, so that a loop or a JSON encoder cannot take it for an empty result.
    """

    __slots__ = ("__weakref__", "_coroutine", "_is_refused", "_name")

    def __init__(self, coroutine: CoroutineType[Any, Any, Any], name: str) -> None:
        self._coroutine = coroutine
        self._name = name
        self._is_refused = False

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    def send(self, value: object) -> object:
        """Resume the coroutine."""
        return self._coroutine.send(value)

    def throw(self, *thrown: Any) -> object:  # noqa: ANN401 -- one or three arguments
        """Raise an exception in the coroutine."""
        try:
            return self._coroutine.throw(*thrown)
        finally:
            del thrown  # its traceback has this frame

    def close(self) -> None:
        """Close the coroutine."""
        self._coroutine.close()

    def __bool__(self) -> bool:
        if not self._is_refused and self._is_awaited():
            return True  # the `repr` of a task tests its coroutine
        self._is_refused = True
        self._coroutine.close()  # which prevents Python's warning about the same mistake
        raise UserError(f"{self._name}() was tested for truth without being awaited, and did not run. {_ADVICE}")

    def mistake(self) -> tuple[str, str] | None:
        """Return the cause and the cure, unless the call has been awaited, scheduled or closed."""
        return None if self._is_awaited() else (f"{self._name}() was never awaited, and did not run", _ADVICE)

    def _is_awaited(self) -> bool:
        """Return whether the call has started, or has a task in the running loop. Tasks of other loops are unknown."""
        if inspect.getcoroutinestate(self._coroutine) != inspect.CORO_CREATED:
            return True
        try:
            tasks = asyncio.all_tasks()
        except RuntimeError:  # no loop is running
            return False
        coroutines: list[object] = [task.get_coro() for task in tasks]
        return any(coroutine is self for coroutine in coroutines)

    @property  # type: ignore[misc]  # object declares it writable
    def __class__(self) -> type:
        return CoroutineType

    def __getattr__(self, name: str) -> object:
        try:
            return getattr(self._coroutine, name)
        except AttributeError:
            pass  # without closing the coroutine, because libraries probe awaitables with `hasattr`
        raise AttributeError(f"{self._name}() was not awaited, so it has no attribute {name!r}. {_ADVICE}")

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"{self._name}() was not awaited, so it cannot be copied or pickled. {_ADVICE}")

    def __repr__(self) -> str:
        return repr(self._coroutine)
