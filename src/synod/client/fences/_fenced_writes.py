"""Applies the fences of a caller (`_fences`) to its writes through a client, such as `cell.set` and `Queue.put`.

Only the program's own calls are fenced. synod uses the same methods to release locks, and for work that several callers share,
and those writes must not depend on the locks of whoever happens to run them.

    fenced_write   in the caller     finds the caller's locks
    with_checks    in `Cell.submit`  raises `LockLost`, or turns the write into a transaction that checks the locks' znodes

A write never moves to a new session, so a valid lease at `submit` already covers every expiry. The check in the cell covers a
lock that an operator has just broken, and that of a job, which another client may hold.
"""

import contextlib
import functools
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextvars import ContextVar
from typing import Any, Final, cast

from synod.base import LockLost
from synod.client.connection._clock import loop_here
from synod.client.protocol._error_messages import refused
from synod.runtime.contexts import uninherited
from synod.runtime.must_await import CoroutineFunction, UnawaitedCall
from synod.wire import ERR_NO_NODE, OK, OP_ERROR, VERSION_ANY, Check, Create, Delete, Multi, Reader, Request, SetData
lazy from synod.client.znodes._client import Client

from ._acquisition import Held
from ._fences import BlockFence, fences_around, has_fences
from ._save_permit import SavePermit, permit_of_caller

type Start[T] = Callable[[], Coroutine[Any, Any, T]]
type Take = Callable[[Reader], Any]
type _Run = Callable[[Any, Start[Any]], Any]

_BLOCKING_FORMS: Final = frozenset({"synod.client.blocking._cell", "synod.client.recipes._blocking"})
"""The modules that call these methods in the program's thread, and on its behalf."""

_CHECKED_CHANGES_MAX: Final = 4_096
_CHECKED_BYTES_MAX: Final = 512 << 10
"""Half of what one transaction may have. A larger write gets no checks in the cell, which could push it over that limit."""

locks_of_write: Final[ContextVar[Sequence[Held]]] = uninherited(ContextVar("synod_locks_of_write", default=()))
"""The locks that the running call depends on. It is empty once that call has ended, also in copies of its context."""


class _ReleasedMeanwhile(LockLost):
    """Another client has released a valid lock while a write that checks it was under way. The write can be sent again."""


def is_programs_call() -> bool:
    """Whether the program has called the function that asks."""
    frame = sys._getframe(1).f_back  # noqa: SLF001 -- documented, despite its name
    module: str = "" if frame is None else frame.f_globals.get("__name__", "")
    return not module.startswith("synod.") or module in _BLOCKING_FORMS


class _MethodForProgram(CoroutineFunction):
    """An `async def` method whose calls by the program pass through a function, and must be awaited."""

    def __init__(self, method: Callable[..., Any], run: _Run) -> None:
        super().__init__(method, None)
        self._run = run

    def __call__(self, /, *args: object, **kwargs: object) -> Any:  # noqa: ANN401 -- `for_program` restores the signature
        if not is_programs_call():
            return self._function(*args, **kwargs)
        return UnawaitedCall(self._run(args[0], functools.partial(self._function, *args, **kwargs)), self._name)


def for_program[Method: Callable[..., Coroutine[Any, Any, Any]]](run: _Run) -> Callable[[Method], Method]:
    """Return a decorator for a coroutine method, which passes the program's calls through `run`, and not synod's own.

    `run` is called in the caller's own context, with the object and a function that starts the method.
    """

    def decorate(method: Method) -> Method:
        return cast("Method", _MethodForProgram(method, run))

    return decorate


def fenced[T](cell: Client, start: Start[T]) -> Start[T]:
    """Return a function like `start`, whose writes depend on the locks that the caller has now, and on its `SavePermit`."""
    if (permit := permit_of_caller()) is not None:
        if cell._loop is not loop_here():  # noqa: SLF001 -- a blocking client
            permit.grant_if_in_own_thread()
        start = functools.partial(_run_with_permit, permit, start)
    if not has_fences():
        return start
    locks = [
        fence.lock
        for fence in fences_around(cell)
        if fence.lock is not None and (not isinstance(fence, BlockFence) or fence.is_strict)
    ]
    return functools.partial(_run_under, [*dict.fromkeys(locks)], start) if locks else start


async def _run_with_permit[T](permit: SavePermit, start: Start[T]) -> T:
    await permit.require()
    return await start()


async def _run_under[T](locks: list[Held], start: Start[T]) -> T:
    outer = locks_of_write.get()
    locks_of_write.set(locks)
    try:
        while True:
            with contextlib.suppress(_ReleasedMeanwhile):
                return await start()
    finally:
        locks.clear()
        locks_of_write.set(outer)  # not `reset`: garbage collection may close this coroutine in another context


def fenced_write[Method: Callable[..., Coroutine[Any, Any, Any]]](method: Method) -> Method:
    """Decorate a method that writes: of a `Cell`, or of an object that has its client in `_cell`."""
    return for_program(_start_fenced)(method)


def _start_fenced[T](writer: Any, start: Start[T]) -> Coroutine[Any, Any, T]:  # noqa: ANN401 -- see `fenced_write`
    cell: Client = getattr(writer, "_cell", writer)
    return fenced(cell, start)()


def with_checks(cell: Client, request: Request, take: Take | None) -> tuple[Request, Take | None]:
    """Return what to send for a write of a fenced call, and how to read the response.

    Raises:
        LockLost: nothing was sent.
    """
    znodes = {lock.fence(): lock for lock in locks_of_write.get() if not lock.was_released_intact}
    if not znodes or not isinstance(request, Create | SetData | Delete | Multi):  # no transaction can set an ACL
        return request, take
    if cell.is_apache_zookeeper and isinstance(request, Create):  # in a transaction, ZooKeeper omits its `Stat`
        return request, take
    changes = request.changes if isinstance(request, Multi) else (request,)
    size = sum(len(change.path) + len(getattr(change, "data", None) or b"") for change in changes)
    if len(changes) > _CHECKED_CHANGES_MAX or size > _CHECKED_BYTES_MAX:
        return request, take

    def take_after_checks(reader: Reader) -> object:
        for znode, lock in znodes.items():
            if (error := _take_error(reader)) == ERR_NO_NODE:
                if lock.was_released_intact:
                    raise _ReleasedMeanwhile(f"the lock {znode} was released during this write. Nothing was saved.")
                raise LockLost(
                    f"the lock {znode.rpartition('/')[0]} was lost, so this write was refused. Nothing was saved."
                )
            if error != OK:
                raise refused(Check(znode, VERSION_ANY).op, znode, error)
        if not isinstance(request, Multi) and (error := _take_error(reader)) != OK:
            raise refused(request.op, request.path, error, size=len(getattr(request, "data", None) or b""))
        return None if take is None else take(reader)

    return Multi((*(Check(znode, VERSION_ANY) for znode in znodes), *changes)), take_after_checks


def _take_error(reader: Reader) -> int:
    """Read the header of one result of a transaction, and return its error code."""
    op, _is_last, _code = reader.take_int(), reader.take_bool(), reader.take_int()
    return reader.take_int() if op == OP_ERROR else OK
