"""Every public method refuses a wrong argument with a clear message, and changes nothing."""

import asyncio
import datetime as dt
import inspect
import math
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import synod
from synod.base import BadArguments, SynodError, UserError
from synod.client import OPEN_ACL, BlockingCell, BlockingLock, Cell, Create
from synod.core.tree import VALUE_BYTES_MAX
from synod.recipes import (
    Barrier,
    Cache,
    Counter,
    DoubleBarrier,
    Election,
    Lock,
    Queue,
    ReadLock,
    RWLock,
    Semaphore,
    WriteLock,
)

OTHERS: dict[str, Any] = {
    "path": "/x",
    "data": b"",
    "acl": OPEN_ACL,
    "changes": [],
    "scheme": "digest",
    "credentials": "a:b",
}
"""The other arguments that the methods of a client need."""

MADE: dict[type, Callable[[Any], Any]] = {
    Barrier: lambda cell: Barrier(cell, "/x"),
    Cache: lambda cell: Cache(cell, "/x"),
    Counter: lambda cell: Counter(cell, "/x"),
    DoubleBarrier: lambda cell: DoubleBarrier(cell, "/x", 2),
    Election: lambda cell: Election(cell, "/x"),
    Lock: lambda cell: Lock(cell, "/x"),
    Queue: lambda cell: Queue(cell, "/x"),
    RWLock: lambda cell: RWLock(cell, "/x"),
    ReadLock: lambda cell: ReadLock(cell, "/x"),
    Semaphore: lambda cell: Semaphore(cell, "/x", 2),
    WriteLock: lambda cell: WriteLock(cell, "/x"),
}
THREADS = [synod.BlockingBarrier, synod.BlockingCounter, synod.BlockingDoubleBarrier, synod.BlockingQueue]


def methods_with(kind: type, argument: str) -> list[str]:
    """Return the public methods of a class that have this argument."""
    return [
        name
        for name, method in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_") and argument in inspect.signature(method).parameters
    ]


async def done(call: Callable[[], Any]) -> object:
    """Return the result of a call, which may be a coroutine."""
    result = call()
    async with asyncio.timeout(20):
        return await result if isinstance(result, Awaitable) else result


async def refused(call: Callable[..., Any], **given: object) -> str:
    """Return the error message of a call with a wrong argument."""
    needed = [p.name for p in inspect.signature(call).parameters.values() if p.default is p.empty]
    with pytest.raises(BadArguments) as told:
        await done(lambda: call(**{name: OTHERS[name] for name in needed}, **given))
    return str(told.value)


@pytest.mark.parametrize("wrong", ["5", math.nan, dt.timedelta(seconds=5)], ids=repr)
async def test_a_timeout_is_a_number_of_seconds(local_hosts, client, root, wrong):
    """This holds for every method of a client and of every recipe, and for every class that keeps a timeout."""
    cell = await client(local_hosts)
    made = [cell, *(make(cell) for make in MADE.values())]
    calls = [getattr(one, name) for one in made for name in methods_with(type(one), "timeout") if name != "submit"]
    assert len(calls) >= 25
    for call in calls:
        assert f"a number of seconds, got {wrong!r}" in await refused(call, timeout=wrong), call
    for kind in (Lock, Election):
        with pytest.raises(BadArguments, match="number of seconds"):
            kind(cell, root, timeout=wrong)
    for kind in (synod.connect, BlockingCell):
        with pytest.raises(BadArguments, match="number of seconds"):
            kind(local_hosts, timeout=wrong)
    assert await cell.exists("/x") is None


@pytest.mark.parametrize("wrong", [0.5, "1", None], ids=repr)
async def test_a_text_or_fraction_is_no_whole_number(local_hosts, client, root, wrong):
    """The number that is stored is the one that was given: nothing is rounded or parsed."""
    cell = await client(local_hosts)
    for call in (
        lambda: Counter(cell, root).add(wrong),
        lambda: Queue(cell, root).put(b"", priority=wrong),
        lambda: Queue(cell, root).put_all([b""], priority=wrong),
        lambda: Semaphore(cell, root, wrong),
        lambda: DoubleBarrier(cell, root, wrong),
        lambda: Cache(cell, root, depth=wrong or 0.5),
        lambda: Cell("x", session_timeout_ms="soon"),
    ):
        with pytest.raises(BadArguments, match="must be an integer"):
            await done(call)
    for call in (lambda: cell.set("/", b"", version=wrong), lambda: cell.delete(root, version=wrong)):
        with pytest.raises(SynodError, match="Nothing was sent"):
            await call()
    assert await cell.exists(root) is None
    assert [await Counter(cell, root).add(amount) for amount in (2, True, -1)] == [2, 3, 2]


async def test_a_path_and_an_identifier_are_texts(local_hosts, client):
    """A wrong type is also refused by constructors, which send nothing."""
    cell = await client(local_hosts)
    for kind in MADE:
        more = {DoubleBarrier: (2,), Semaphore: (2,)}.get(kind, ())
        for wrong in ("x", b"/x", None, 5):
            with pytest.raises(BadArguments, match="a path"):
                kind(cell, wrong, *more)
        if "identifier" in inspect.signature(kind).parameters and kind is not RWLock:
            with pytest.raises(BadArguments, match="identifier must be a str"):
                kind(cell, "/x", *more, identifier=5)


@pytest.mark.parametrize("auth", [("digest", "a:b"), [("digest",)], [("digest", 5)], 5], ids=repr)
def test_credentials_come_in_pairs(auth):
    """The usual mistake is a single pair without a list around it."""
    with pytest.raises(BadArguments, match="must be a"):
        synod.connect("x", auth=auth)


def test_a_client_of_the_wrong_kind_is_refused(local_hosts):
    """Recipes for asyncio and for threads need different clients; the error names the right one."""
    with BlockingCell(local_hosts) as cell:
        for make in MADE.values():
            with pytest.raises(UserError, match=r"needs an asyncio client, got a BlockingCell. Use "):
                make(cell)
            with pytest.raises(UserError, match="not the address"):
                make(local_hosts)
        for kind in THREADS:
            more = (2,) if kind is synod.BlockingDoubleBarrier else ()
            for wrong in (cell.cell, local_hosts):
                with pytest.raises(UserError, match="needs a BlockingCell"):
                    kind(wrong, "/x", *more)
        with pytest.raises(UserError, match="needs a BlockingCell"):
            BlockingLock(cell.cell, cell.cell.lock("/x"))


def test_the_error_for_a_blocking_cell_quotes_code_that_works(local_hosts, root):
    with BlockingCell(local_hosts) as cell:
        for kind, rest in (Semaphore, (f"{root}/a", 3)), (RWLock, (f"{root}/b",)), (Lock, (f"{root}/c",)):
            with pytest.raises(UserError) as refusal:
                kind(cell, *rest)
            call, statement = str(refusal.value).split("`")[1:4:2]
            names = {"cell": cell, kind.__name__: kind, "rest": rest}
            exec(f"{statement}\nlock = {call.replace('...', '*rest')}", names)
            with names["lock"] as lock:
                assert lock.fencing_token > 0


def test_a_local_cell_is_a_client_for_threads():
    """Recipes for threads accept the client that `with synod.local()` returns."""
    with synod.local() as cell:
        queue = synod.BlockingQueue(cell, "/jobs")
        queue.put(b"one")
        with queue.take(timeout=5) as item:
            assert item.data == b"one"
        assert synod.BlockingCounter(cell, "/count").add(2) == 2
        with BlockingLock(cell, Semaphore(cell.cell, "/leases", 3)) as lease:
            assert lease.fencing_token > 0


@pytest.mark.parametrize(
    ("hosts", "why"),
    [
        (["a:1", "b:2"], "a single str"),
        (b"a:1", "a single str"),
        (None, "no cell is configured"),
        ("a:1 b:2", "commas"),
        ("a:1;b:2", "commas"),
        ("a:1:b:2", "commas"),
        ("http://a:1", "is a URL"),
    ],
)
def test_malformed_addresses_are_refused(hosts, why):
    """The message says how addresses are written."""
    for kind in (synod.connect, BlockingCell):
        with pytest.raises(UserError, match=why):
            kind(hosts)


async def test_the_maximum_size_of_a_value_is_the_same_everywhere(local_hosts, client, root):
    """The client, the cell, the command line and the README name the same one; a value of that size can be stored."""
    cell = await client(local_hosts)
    limit = f"at most {VALUE_BYTES_MAX} bytes"
    for size in (VALUE_BYTES_MAX + 1, 3_000_000):
        with pytest.raises(BadArguments, match=limit):
            await cell.create(root, b"x" * size)
    with pytest.raises(BadArguments, match=limit):
        await cell.multi([Create(root, b"x" * (VALUE_BYTES_MAX + 1))])
    with pytest.raises(BadArguments, match="Split the transaction"):
        await cell.multi([Create(root, b"x" * VALUE_BYTES_MAX)] * 2)
    await cell.create(root, b"x" * VALUE_BYTES_MAX)
    assert len((await cell.get(root))[0]) == VALUE_BYTES_MAX
    limits = Path(__file__).parents[3] / "docs" / "reference" / "limits.md"
    assert f"{VALUE_BYTES_MAX:,} bytes" in limits.read_text()
