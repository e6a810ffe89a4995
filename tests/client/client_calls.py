"""Every public call of `Cell`, for tests of promises that all calls must keep.

A new coroutine of `Cell` must be added here: `test_every_call_is_known` says so.
"""

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable

from synod.client import OPEN_ACL, Cell, Create, SetData
from synod.wire import CREATE_EPHEMERAL


async def first_change(cell: Cell, path: str) -> None:
    changes = cell.watch(path)
    try:
        await anext(changes)
        await cell.set(path, b"4")
        await anext(changes)
    finally:
        await changes.aclose()


async def held(cell: Cell, path: str) -> None:
    async with cell.lock(f"{path}/lock"):
        await cell.exists(path)


async def led(cell: Cell, path: str) -> None:
    async with cell.elect(f"{path}/election"):
        await cell.exists(path)


async def claimed(cell: Cell, path: str) -> None:
    run = await cell.claim(f"{path}/job", due=1.0)
    if run is not None:
        async with run:
            pass


async def committed(cell: Cell, path: str) -> None:
    async with cell.transaction() as transaction:
        transaction.set(path, b"3")


async def in_background(cell: Cell, path: str) -> None:
    await cell.run_in_background(cell.sync(path))


def ignore(_event: object) -> None:
    """Do nothing; a watcher."""


CALLS: dict[str, Callable[[Cell, str], Awaitable[object]]] = {
    "add_auth": lambda cell, _path: cell.add_auth("digest", "me:secret"),
    "claim": claimed,
    "children": lambda cell, path: cell.children(path, watch=ignore),
    "children_stat": lambda cell, path: cell.children_stat(path),
    "create": lambda cell, path: cell.create(f"{path}/a/b/c", makepath=True),
    "create_stat": lambda cell, path: cell.create_stat(f"{path}/e", ephemeral=True, sequential=True),
    "delete": lambda cell, path: cell.delete(f"{path}/full", recursive=True),
    "ensure_path": lambda cell, path: cell.ensure_path(f"{path}/x/y/z"),
    "exists": lambda cell, path: cell.exists(f"{path}/none", watch=ignore),
    "get": lambda cell, path: cell.get(path, watch=ignore),
    "get_acl": lambda cell, path: cell.get_acl(path),
    "multi": lambda cell, path: cell.multi([SetData(path, b"2")]),
    "set": lambda cell, path: cell.set(path, b"1"),
    "set_acl": lambda cell, path: cell.set_acl(path, OPEN_ACL),
    "sync": lambda cell, path: cell.sync(path),
    "wait_connected": lambda cell, _path: cell.wait_connected(timeout=5),
    "who_am_i": lambda cell, _path: cell.who_am_i(),
    # Not coroutines themselves, but they return objects to wait for.
    "elect": led,
    "limit": lambda cell, path: cell.limit(f"{path}/limit", rate=1_000).take(),
    "lock": held,
    "run_in_background": in_background,
    "transaction": committed,
    "watch": first_change,
}
"""Calls that leave the client open; they use the znodes that `prepare` creates."""

MAKERS: dict[str, Callable[[Cell, str], Awaitable[object]]] = {
    "create": lambda cell, path: cell.create(f"{path}/e", ephemeral=True),
    "sequential": lambda cell, path: cell.create(f"{path}/e", ephemeral=True, sequential=True),
    "create_stat": lambda cell, path: cell.create_stat(f"{path}/e", ephemeral=True),
    "multi": lambda cell, path: cell.multi([SetData(path, b"2"), Create(f"{path}/e", b"", OPEN_ACL, CREATE_EPHEMERAL)]),
    "transaction": lambda cell, path: cell.transaction().create(f"{path}/e", ephemeral=True, sequential=True).commit(),
}
"""Calls that create an ephemeral below a znode."""

LAST_CALLS: dict[str, Callable[[Cell, str], Awaitable[object]]] = {
    "close": lambda cell, _path: cell.close(),
    "detach": lambda cell, _path: cell.detach(),
}

coroutines = {
    name for name, member in inspect.getmembers(Cell, inspect.iscoroutinefunction) if not name.startswith("_")
}


async def prepare(cell: Cell, path: str) -> None:
    """Create the znodes that the calls use."""
    await cell.create(f"{path}/full/a/b", makepath=True)
    await cell.create(f"{path}/full/c")


class _Cancelled:
    """Awaits a coroutine, and cancels the task at its n-th suspension.

    With `late` that happens just after the awaited future is done, else before.
    """

    def __init__(self, work: Awaitable[object], at: int, *, late: bool) -> None:
        self.reached = False
        self._work = work
        self._at = at
        self._late = late

    def __await__(self):
        steps = self._work.__await__()
        task = asyncio.current_task()
        send, value = steps.send, None
        for suspension in range(1_000_000):
            try:
                awaited = send(value)
            except StopIteration as done:
                return done.value
            if suspension == self._at:
                self.reached = True
                if self._late and awaited is not None:
                    awaited.add_done_callback(lambda _: task.cancel())
                else:
                    task.cancel()
            try:
                send, value = steps.send, (yield awaited)
            except BaseException as error:  # noqa: BLE001 -- the coroutine decides
                send, value = steps.throw, error
        raise AssertionError("it never ends")


async def cancelled_at(work: Awaitable[object], at: int, *, late: bool) -> bool:
    """Run `work` and cancel it at its n-th suspension; return whether it got there."""
    call = _Cancelled(work, at, late=late)

    async def run() -> None:
        await call

    task = asyncio.create_task(run())
    with contextlib.suppress(asyncio.CancelledError):
        await task
    return call.reached
