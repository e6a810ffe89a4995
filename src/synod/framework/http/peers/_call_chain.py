"""Tracks the keys that the callers of a request hold, so that a request that would deadlock is rejected immediately.

A handler that holds a key may call a service, directly or through other requests. If that call needs the same key, it
would wait for its own caller. So internal requests carry the *chain* of held keys in the header `synod-chain`.
"""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from typing import Final
from urllib.parse import quote, unquote

from synod.framework.http.asgi import Scope
from synod.framework.runs import run_if_any
from synod.runtime.contexts import uninherited

CHAIN_HEADER: Final = b"synod-chain"
"""Lists the keys of the runs that are waiting for this request."""

_passed_on: Final[ContextVar[Sequence[str]]] = uninherited(ContextVar("synod_chain", default=()))
"""The chain of the current request if that request has no run itself, such as a read."""


def chain_of(scope: Scope) -> tuple[str, ...]:
    """Return the chain of an incoming request. The header has already been stripped from external requests."""
    for name, value in scope["headers"]:
        if name == CHAIN_HEADER:
            return tuple(unquote(part) for part in value.decode("latin-1").split(","))
    return ()


@contextlib.contextmanager
def propagating_chain(chain: Iterable[str]) -> Iterator[None]:
    """Attach a chain to the requests that are sent inside this block."""
    waiting = list(chain)
    before = _passed_on.set(waiting)
    try:
        yield
    finally:
        waiting.clear()  # a task may outlive the block
        _passed_on.reset(before)


def own_chain() -> tuple[str, ...]:
    """Return the chain for an outgoing request. It is empty in a task that has outlived its request."""
    run = run_if_any()
    if run is None:
        return tuple(_passed_on.get())
    return () if run.loss else run.chain


def chain_header(chain: tuple[str, ...]) -> tuple[bytes, bytes]:
    """Return the header that names the runs that wait for a request."""
    return CHAIN_HEADER, ",".join(quote(key, safe="/") for key in chain).encode()
