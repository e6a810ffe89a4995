"""`LockClient`: what locks and claims need of a client beyond its znodes. `Cell` implements it, and documents each member."""

from collections.abc import Callable
from typing import Protocol

from synod.client.connection._lease import Lease
from synod.client.znodes._cleanups import Cleanups
from synod.client.znodes._client import Client


class LockClient(Client, Protocol):
    """A client whose session can hold something."""

    _cleanups: Cleanups

    @property
    def session_timeout_ms(self) -> int: ...

    @property
    def is_forked_child(self) -> bool: ...

    def lease(self, what: str, *, session_id: int | None = ...) -> Lease: ...

    def check_open(self, what: str) -> None: ...

    def call_soon(self, function: Callable[[], object]) -> None: ...
