"""`BlockingClient`: what the blocking twins need of a `BlockingCell`, which documents each member."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol


class BlockingClient(Protocol):
    """Runs coroutines on the event loop of a client."""

    @property
    def is_forked_child(self) -> bool: ...

    def run[T](
        self, work: Coroutine[Any, Any, T], *, give_back: Callable[[T], Awaitable[object]] | None = ...
    ) -> T: ...

    def finish(self, function: Callable[[], Coroutine[Any, Any, object]]) -> None: ...
