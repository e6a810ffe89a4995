"""The decorators with which a route declares its key: `synod.writes`, `synod.creates` and `synod.unkeyed`.

Each one leaves a *mark* on the handler. `_asgi_routes` finds the marks when the service starts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from synod.base import UserError
from synod.client import arguments
from synod.framework.shards import RUN_S, WAIT_S, Busy

F = TypeVar("F", bound=Callable[..., Any])

_ATTRIBUTE: Final = "__synod_writes__"
_BUSY: Final = ("wait", "refuse", "replace", "share")


class Keyed(NamedTuple):
    """How the requests of one template are run.

    Args:
        key: the template of the key, such as `/items/{sku}`. None uses the service's `key` that covers the path, else the
            path up to its last parameter.
        busy: what a request does while another one holds its key: "wait" until the key is free; "refuse" responds with 409;
            "replace" cancels the other request and waits for it to finish; "share" runs concurrently with it.
        wait_s: maximum seconds to wait for the key.
        run_s: maximum seconds for the request, including its response.
        read_only: the request holds the key but writes nothing to the database, like a cancel button. A service with
            `fenced=True` then expects no `synod.fenced` block in it.
    """

    key: str | None = None
    busy: Busy = "wait"
    wait_s: float = WAIT_S
    run_s: float = RUN_S
    read_only: bool = False

    def checked(self) -> Keyed:
        """Return these options if they are valid.

        Raises:
            UserError: they are not.
        """
        if self.busy not in _BUSY:
            raise UserError(f"busy is one of {', '.join(map(repr, _BUSY))}, not {self.busy!r}")
        return self._replace(
            wait_s=arguments.seconds(self.wait_s, "the wait for a key"), run_s=arguments.seconds(self.run_s, "a run")
        )


@dataclass(frozen=True)
class Creates:
    """The result of `synod.creates()`: a decorator, and a value for the `keys` of a `Service`."""

    keyed: Keyed

    def __call__(self, function: F) -> F:
        """Mark a handler."""
        return _marked(function, self)


@dataclass(frozen=True)
class Unkeyed:
    """The result of `synod.unkeyed()`: a decorator, and a value for the `keys` of a `Service`."""

    def __call__(self, function: F) -> F:
        """Mark a handler."""
        return _marked(function, self)


Mark: TypeAlias = Keyed | Creates | Unkeyed


def writes(
    key: str | None = None,
    *,
    busy: Busy = "wait",
    wait_s: float = WAIT_S,
    run_s: float = RUN_S,
    read_only: bool = False,
) -> Callable[[F], F]:
    """Declare that a route writes to a key. `synod.Service` runs the requests for one key one at a time.

        @app.post("/chats/{chat}/run")
        @synod.writes(busy="refuse", run_s=900)
        async def run(chat: str) -> StreamingResponse: ...

    Args:
        key: the template of the key. None uses the service's `key` that covers the path, else the path up to its last
            parameter.
        busy: what a request does while another one holds its key; see `Keyed`.
        wait_s: maximum seconds to wait for the key.
        run_s: maximum seconds for the request, including its response.
        read_only: the request holds the key but writes nothing to the database; see `Keyed`.

    Returns:
        A decorator for a handler of FastAPI, Starlette, Litestar or Django.

    Raises:
        UserError: an argument is not valid.
    """
    if callable(key):
        raise UserError("write @synod.writes() with parentheses")
    keyed = Keyed(key, busy, wait_s, run_s, read_only).checked()
    return lambda function: _marked(function, keyed)


def creates(*, wait_s: float = WAIT_S, run_s: float = RUN_S) -> Creates:
    """Declare that a route creates a resource, whose id is not in the path yet.

        @app.post("/orders")
        @synod.creates()
        async def create(order: NewOrder) -> Order: ...

    The key is derived from the path and the `Idempotency-Key` header, and is random without that header. So creations run in
    parallel, `synod.fenced` works in them, and a retry finds the first attempt's result. If the service's `key` covers the
    route, as `/orders/{order_id}` covers `POST /orders/{order_id}/items`, the route keeps that key.

    Args:
        wait_s: maximum seconds that a retry waits for an earlier attempt.
        run_s: maximum seconds for the request, including its response.

    Returns:
        A decorator for a handler. It is also a value for `Service(keys={"POST /orders": synod.creates()})`.

    Raises:
        UserError: an argument is not valid.
    """
    return Creates(Keyed(wait_s=wait_s, run_s=run_s).checked())


def unkeyed() -> Unkeyed:
    """Declare that a write needs no key, such as a login or a search. It runs without a warning, even with `strict=True`.

    Returns:
        A decorator for a handler. It is also a value for `Service(keys={"POST /login": synod.unkeyed()})`.
    """
    return Unkeyed()


def _marked(function: F, mark: Mark) -> F:
    setattr(function, _ATTRIBUTE, mark)
    return function


def mark_of(*handlers: object) -> Mark | None:
    """Return the first mark of some handlers, also below decorators that set `__wrapped__` and in a `functools.partial`."""
    for outermost in handlers:
        handler = outermost
        while handler is not None:
            found = getattr(handler, _ATTRIBUTE, None)
            if isinstance(found, Keyed | Creates | Unkeyed):
                return found
            handler = getattr(handler, "__wrapped__", None) or getattr(handler, "func", None)
    return None


def options_of(mark: Mark | None) -> Keyed | None:
    """Return the options with which a route's requests hold their key; None if they have no key."""
    if isinstance(mark, Creates):
        return mark.keyed
    return mark if isinstance(mark, Keyed) else None
