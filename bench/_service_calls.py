"""Count the Python calls that a `synod.Service` adds to a write, for `bench.calls`.

Only calls of synod's own functions count, and a coroutine counts again each time it is resumed. The application never waits,
so a local write without state is one step of the event loop, and its count is exact. The other writes wait for a socket while
the instance does other work too, so the lowest count of several writes is taken. The cell runs in another thread, and is not
counted.

These counts do not depend on the machine, so tests limit those of a transfer and of a local write.
"""

import asyncio
import contextlib
import itertools
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

import pydantic

import synod
from synod.tools.runner._instance import as_served

REPEATS: Final = 20
MOVED_WITHIN_S: Final = 60.0
"""Longest wait until a second instance owns a key."""
BODY: Final = b'{"count": 12}'

_NUMBERS: Final = itertools.count()


class Write(NamedTuple):
    """A kind of write."""

    title: str
    is_idempotent: bool = False
    has_state: bool = False
    is_forwarded: bool = False
    is_transfer: bool = False


LOCAL: Final = Write("Local")
IDEMPOTENT: Final = Write("Local, with an `Idempotency-Key`", is_idempotent=True)
TRANSFER: Final = Write("A transfer between two records of a table", is_transfer=True)
IDEMPOTENT_TRANSFER: Final = Write("A transfer, with an `Idempotency-Key`", is_idempotent=True, is_transfer=True)
WRITES: Final = (
    TRANSFER,
    IDEMPOTENT_TRANSFER,
    LOCAL,
    IDEMPOTENT,
    Write("Local, with state", has_state=True),
    Write("Local, with state and an `Idempotency-Key`", is_idempotent=True, has_state=True),
    Write("Forwarded, in both instances together", is_forwarded=True),
)


class Calls(NamedTuple):
    """The calls of one write, by function: from `Service.__call__` on, and those that `synod run` adds."""

    service: Counter[str]
    run: Counter[str]


@contextlib.contextmanager
def counted(packages: Sequence[str] = ("",)) -> Iterator[Counter[str]]:
    """Count this thread's calls of the Python functions in some of synod's packages, as `package/file.py:function`."""
    folders = tuple(f"{Path(synod.__path__[0]) / package}/" for package in packages)
    assert all(Path(folder).is_dir() for folder in folders), "a package has moved"
    calls: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and (code := frame.f_code).co_filename.startswith(folders):
            calls[f"{'/'.join(code.co_filename.split('/')[-2:])}:{code.co_qualname}"] += 1

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(before)


class _Application:
    """Reads the body and responds. It notes the path of the last write that ran in its instance."""

    def __init__(self, *, has_state: bool) -> None:
        self._has_state = has_state
        self.last = ""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:  # noqa: ANN401 -- as ASGI has them
        await receive()
        self.last = scope["path"]
        if self._has_state:
            synod.state()["count"] = next(_NUMBERS)
        await _respond(send)


class _Account(pydantic.BaseModel):
    name: str
    balance: int = 0


class _Bank:
    """A service with only a table. Each request moves money between the same two accounts."""

    def __init__(self, name: str, hosts: str) -> None:
        self.service = synod.Service(name, self, cell=hosts)
        self.accounts = self.service.table("/accounts/{name}", _Account)

        @self.service.transaction
        async def open_accounts() -> None:
            await self.accounts.add(_Account(name="payer"))
            await self.accounts.add(_Account(name="payee"))

        self.open_accounts = open_accounts

    async def __call__(self, _scope: Any, receive: Any, send: Any) -> None:  # noqa: ANN401 -- as ASGI has them
        await receive()
        payer, payee = await self.accounts.get("payer"), await self.accounts.get("payee")
        payer.balance -= 1
        payee.balance += 1
        await _respond(send)


async def _respond(send: Any) -> None:  # noqa: ANN401 -- as ASGI has it
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"{}"})


async def _send(app: Any, write: Write, path: str) -> Counter[str] | None:  # noqa: ANN401 -- an ASGI application
    """Send one write as uvicorn does, and return its calls; None if it was refused."""
    headers = [(b"host", b"bench"), (b"content-type", b"application/json"), (b"content-length", b"%d" % len(BODY))]
    if write.is_idempotent:
        headers.append((b"idempotency-key", b"request-%d" % next(_NUMBERS)))
    scope = {
        "type": "http",
        "http_version": "1.1",
        "scheme": "http",
        "method": "POST",
        "headers": headers,
        "state": {},
        "path": path,
        "raw_path": path.encode(),
        "root_path": "",
        "query_string": b"",
        "client": ("127.0.0.1", 50_000),
        "server": ("127.0.0.1", 8_000),
    }
    waiting = [{"type": "http.request", "body": BODY, "more_body": False}]
    sent = []

    async def receive() -> Any:  # noqa: ANN401 -- as ASGI has messages
        return waiting.pop() if waiting else await asyncio.Future()

    async def send(message: Any) -> None:  # noqa: ANN401 -- as ASGI has messages
        sent.append(message)

    with counted() as calls:
        await app(scope, receive, send)
    return calls if sent[0]["status"] == 200 else None


async def calls_of(write: Write, hosts: str) -> Calls:
    """Start a service on a cell, and count the calls of a write."""
    name = f"calls{next(_NUMBERS)}"
    if write.is_transfer:
        bank = _Bank(name, hosts)
        async with bank.service:
            await bank.open_accounts()
            return await _fewest_calls(bank.service, write, "/transfers")
    apps = [_Application(has_state=write.has_state) for _ in range(1 + write.is_forwarded)]
    options = {"key": "/items/{sku}", "cell": hosts, "state": write.has_state, "fenced": write.has_state}
    async with contextlib.AsyncExitStack() as running:
        first, *_ = [await running.enter_async_context(synod.Service(name, app, **options)) for app in apps]
        async with asyncio.timeout(MOVED_WITHIN_S):
            for path in (f"/items/{number}" for number in itertools.count()):
                if await _send(first, write, path) and apps[-1].last == path:
                    break
                await asyncio.sleep(0.01)  # the instances divide the keys in the background
        return await _fewest_calls(first, write, path)


async def _fewest_calls(service: synod.Service, write: Write, path: str) -> Calls:
    async def fewest(app: Any) -> Counter[str]:  # noqa: ANN401 -- an ASGI application
        return min(filter(None, [await _send(app, write, path) for _ in range(REPEATS)]), key=Counter.total)

    alone = await fewest(service)
    return Calls(alone, await fewest(as_served(service, service)) - alone)
