"""`KeyedRequests`: ASGI middleware that runs each write under the fenced lock on its key.

Start with `KeyedRequests.__call__`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from synod.base import SynodError
from synod.client import Cell, arguments
from synod.client.recipes import Lock
from synod.framework.service.asgi import (
    LEFT,
    PAUSE_S,
    STALLED,
    TOKEN_HEADER,
    TOO_LARGE,
    App,
    BodyRejected,
    Receive,
    Scope,
    Send,
    Upload,
    checked_limit,
    run_with_token,
    writes_by_method,
)

from ._lock_paths import lock_path
from ._locks import acquire_in_time, release_in_time, running_under, token_of_holder

LOCK_TIMEOUT_S: Final = 4.0  # below httpx's default timeout of 5 s, so that the client still receives the 423
LOOK_S: Final = 0.05  # wait before the first check whether the client has disconnected: most locks come sooner

LOCKED: Final = 423
"""Another client holds the lock on the key. This is not a 5xx, which would count against the instance's health."""
UNAVAILABLE: Final = 503
SENDERS_OWN: Final = 409


class KeyedRequests:
    """Runs each request that writes under the cluster-wide fenced lock on its key; reads pass through.

    The application finds `{"key": ..., "fencing_token": ...}` as `scope["synod"]`, and the token alone as
    `request.state.fencing_token` in Starlette and FastAPI. It must pass the token to every store that it writes to, and
    the store must refuse a token lower than the highest it has seen: the lock alone cannot stop a holder that was
    paused. If the lock is lost while the application runs, the application is not interrupted; the token fences it.

    The lock is held until the application returns, because its background tasks, and transactions that commit after the
    response, may still write. Move long work that needs no lock into a task of its own.

    The body of a write is read before the lock is requested, so that a slow upload does not keep the key locked. If the
    client disconnects while it waits for the lock, the request is dropped.

    The application was not called, and nothing was applied, when a write gets 423 (the lock was not acquired
    in time; with Retry-After), 503 (the cell could not be reached), 408 (the upload stopped), 413 (it is too large), or 409 (the sender itself
    holds this lock, see `namespace`). Responses to writes carry `synod-fencing-token`.

    Args:
        app: the application.
        cell: a client, started before the first request (in the lifespan, for example).
        key: returns the key of a request from its scope; None lets a write pass without a lock.
        writes: returns whether a request writes; by default, every method but GET, HEAD, OPTIONS and TRACE does.
        namespace: the namespace of the keys, for example the name of the service. It must differ from that of a
            DistributedSystem that sends requests here, because that one already holds the lock on the same key.
        lock_timeout: seconds to wait for a lock; choose less than the clients' request timeout.
        max_body_bytes: the largest body of a write; None is the application's own limit, else 1 GiB.
    """

    def __init__(
        self,
        app: App,
        cell: Cell,
        *,
        key: Callable[[Scope], str | bytes | None],
        writes: Callable[[Scope], bool] = writes_by_method,
        namespace: str,
        lock_timeout: float = LOCK_TIMEOUT_S,
        max_body_bytes: int | None = None,
    ) -> None:
        self._max_body_bytes = checked_limit(max_body_bytes)
        self._app = app
        self._cell = arguments.asyncio_client(cell, "KeyedRequests", "DistributedSystem, which is for threads")
        self._key = key
        self._writes = writes
        self._namespace = namespace
        self._lock_timeout = arguments.seconds(lock_timeout, "a lock's timeout")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application, under the lock on the key if the request writes."""
        key = self._key(scope) if scope["type"] == "http" and self._writes(scope) else None
        if key is None:
            await self._app(scope, receive, send)
            return
        path = lock_path(key, self._namespace)
        upload = Upload(receive)
        try:
            await upload.read(PAUSE_S, self._app, scope, self._max_body_bytes)
            await self._lock_and_run(path, key, scope, upload, send)
        except (_Refused, BodyRejected) as refused:
            await _refuse(send, refused)
        finally:
            upload.close()

    async def _lock_and_run(self, path: str, key: str | bytes, scope: Scope, upload: Upload, send: Send) -> None:
        if await self._is_senders(path, scope):
            raise _Refused(
                SENDERS_OWN,
                f"the sender holds the lock {path} itself, and both would wait for each other: give KeyedRequests and "
                f"DistributedSystem different namespaces",
            )
        lock = Lock(self._cell, path)
        await self._acquire(lock, upload)
        try:
            with running_under(lock):
                await run_with_token(self._app, lock.fencing_token, key, scope, upload.receive, send)
        finally:
            await release_in_time(lock)

    async def _is_senders(self, path: str, scope: Scope) -> bool:
        """Whether the request comes from the holder of this lock, which waits for the response."""
        token = next((value for name, value in scope["headers"] if name == TOKEN_HEADER.encode()), None)
        return token is not None and token == str(await token_of_holder(self._cell, path)).encode()

    async def _acquire(self, lock: Lock, upload: Upload) -> None:
        """Wait for the lock while the client is connected.

        Raises:
            _Refused: the lock was not acquired; nothing is held.
        """
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(None) as presence:
                looking = loop.call_later(LOOK_S, upload.when_abandoned, lambda: presence.reschedule(loop.time()))
                try:
                    if await acquire_in_time(lock, self._lock_timeout):
                        return
                finally:
                    looking.cancel()
                    upload.when_abandoned(None)
        except TimeoutError:
            raise _Refused(LEFT, "the caller has left") from None
        except SynodError as failure:
            raise _Refused(UNAVAILABLE, f"the lock on the key could not be requested: {failure}") from failure
        if self._cell.state != "connected" or (self._lock_timeout > 0 and not lock.has_waited):
            raise _Refused(UNAVAILABLE, "the cell could not be reached")
        raise _Refused(LOCKED, f"the lock on the key was not acquired within {self._lock_timeout:g} s")


class _Refused(Exception):
    """The application is not called; the response gives the reason."""

    def __init__(self, status: int, why: str) -> None:
        super().__init__(why)
        self.status = status


async def _refuse(send: Send, refused: _Refused | BodyRejected) -> None:
    body = f"{refused}; the request was not applied\n".encode()
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", str(len(body)).encode())]
    if refused.status in (LOCKED, UNAVAILABLE):
        headers.append((b"retry-after", b"1"))
    if refused.status in (STALLED, TOO_LARGE):
        headers.append((b"connection", b"close"))
    with contextlib.suppress(OSError):  # the client may have disconnected
        await send({"type": "http.response.start", "status": refused.status, "headers": headers})
        await send({"type": "http.response.body", "body": body})
