"""`Client`: what the layers below `Cell` may ask of a client. `Cell` implements it, and documents each member.

It has the session, the znodes and the background tasks. It has nothing that opens or closes a client, and nothing that is
itself built on znodes.
"""

# ruff: noqa: ASYNC109 - the signatures are those of `Cell`

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from synod.base import Micros
from synod.client.connection._revocation import Revocable
from synod.client.protocol._pending import State
from synod.client.protocol._watches import Watcher
from synod.wire import ACL, Change, Reader, Request, Stat


class Client(Revocable, Protocol):
    """A started client."""

    timeout: float

    # -- the session ----------------------------------------------------------------------------------

    @property
    def state(self) -> State: ...

    @property
    def session_id(self) -> int: ...

    @property
    def is_closed(self) -> bool: ...

    @property
    def read_only(self) -> bool: ...

    @property
    def is_apache_zookeeper(self) -> bool: ...

    def now(self) -> Micros: ...

    def draw_name(self) -> str: ...

    def check_owner(self) -> None: ...

    async def wait_connected(self, *, timeout: float | None = ...) -> None: ...

    # -- znodes ---------------------------------------------------------------------------------------

    async def get(
        self, path: str, *, watch: Watcher | None = ..., timeout: float | None = ...
    ) -> tuple[bytes, Stat]: ...

    async def exists(self, path: str, *, watch: Watcher | None = ..., timeout: float | None = ...) -> Stat | None: ...

    async def children(self, path: str, *, watch: Watcher | None = ..., timeout: float | None = ...) -> list[str]: ...

    async def get_acl(self, path: str) -> tuple[list[ACL], Stat]: ...

    async def set(self, path: str, data: bytes, *, version: int = ..., timeout: float | None = ...) -> Stat: ...

    async def create(
        self,
        path: str,
        data: bytes = ...,
        *,
        ephemeral: bool = ...,
        container: bool = ...,
        ttl_ms: int | None = ...,
        makepath: bool = ...,
        timeout: float | None = ...,
    ) -> str: ...

    async def create_stat(
        self,
        path: str,
        data: bytes = ...,
        *,
        container: bool = ...,
        ttl_ms: int | None = ...,
        makepath: bool = ...,
        timeout: float | None = ...,
    ) -> tuple[str, Stat]: ...

    async def ensure_path(self, path: str, *, timeout: float | None = ...) -> None: ...

    async def delete(self, path: str, *, version: int = ..., timeout: float | None = ...) -> None: ...

    async def multi(
        self, changes: Sequence[Change], *, timeout: float | None = ..., give_back: bool = ...
    ) -> list[str | Stat | None]: ...

    async def sync(self, path: str = ..., *, timeout: float | None = ...) -> None: ...

    def submit[T](
        self,
        request: Request,
        path: str,
        take: Callable[[Reader], T] | None,
        *,
        timeout: float | None = ...,
        forever: bool = ...,
        watcher: Watcher | None = ...,
        kind: int = ...,
        repeatable: bool = ...,
        in_chroot: bool = ...,
    ) -> asyncio.Future[T]: ...

    def unwatch(self, path: str, watcher: Watcher) -> None: ...

    # -- background tasks ------------------------------------------------------------------------------

    @property
    def _loop(self) -> asyncio.AbstractEventLoop | None: ...

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...

    def clean_up(self, paths: Sequence[str], work: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...
