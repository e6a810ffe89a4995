"""The call chain of a request."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from typing import Final
from urllib.parse import quote, unquote

from synod.framework.service.asgi import Scope
from synod.framework.shards import run_if_any

CHAIN_HEADER: Final = b"synod-chain"
"""The keys of the runs that wait for a request, so that one which would wait for itself is refused at once."""

_passed_on: Final[ContextVar[Sequence[str]]] = ContextVar("synod_chain", default=())
"""The keys of the runs that wait for the present request, if it has no run itself: such as a read."""


def chain_of(scope: Scope) -> tuple[str, ...]:
    """Return the keys of the runs that wait for a request; requests from outside have lost the header."""
    if "synod.chain" in scope:
        return tuple(scope["synod.chain"])
    for name, value in scope["headers"]:
        if name == CHAIN_HEADER:
            return tuple(unquote(part) for part in value.decode("latin-1").split(","))
    return ()


@contextlib.contextmanager
def propagating_chain(chain: Iterable[str]) -> Iterator[None]:
    """Let requests that the body sends name the runs that wait for it, until it ends."""
    waiting = list(chain)
    before = _passed_on.set(waiting)
    try:
        yield
    finally:
        waiting.clear()  # a task may go on
        _passed_on.reset(before)


def own_chain() -> tuple[str, ...]:
    """Return the keys of the runs that wait for what this code sends: none if its request has ended, as for a task that goes on."""
    run = run_if_any()
    if run is None:
        return tuple(_passed_on.get())
    return () if run.loss else run.chain


def chain_header(chain: tuple[str, ...]) -> tuple[bytes, bytes]:
    """Return the header that names the runs that wait for a request."""
    return CHAIN_HEADER, ",".join(quote(key, safe="/") for key in chain).encode()
