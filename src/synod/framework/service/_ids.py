"""What identifies a write: its `Idempotency-Key`, a hash of it, and the runs that wait for it."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from typing import Final
from urllib.parse import quote, unquote

from synod.framework.shards import NO_IDS, RunIds, run_if_any

from ._asgi import Scope
from ._upload import Upload

CHAIN_HEADER: Final = b"synod-chain"
"""The keys of the runs that wait for a request, so that one which would wait for itself is refused at once."""

_passed_on: Final[ContextVar[Sequence[str]]] = ContextVar("synod_chain", default=())
"""The keys of the runs that wait for the present request, if it has no run itself: such as a read."""

_BOUNDARY: Final = re.compile(rb'multipart/.*;\s*boundary=(?:"([^"]+)"|([^\s;"]+))', re.IGNORECASE)


def idempotency_key_of(scope: Scope) -> str | None:
    """Return the `Idempotency-Key` of a request, if it has one."""
    for name, value in scope["headers"]:
        if name == b"idempotency-key" and (key := value.decode("latin-1").strip().strip('"')):
            return str(key)
    return None


def ids_of(scope: Scope, upload: Upload, chain: tuple[str, ...]) -> RunIds:
    """Return what identifies a request: its `Idempotency-Key` and a hash of it, if it has one."""
    key = idempotency_key_of(scope)
    if key is None:
        return RunIds(None, None, chain) if chain else NO_IDS
    digest = hashlib.sha256(f"{scope['method']} {scope['path']}?".encode("utf-8", "surrogatepass"))
    digest.update(scope["query_string"] + b"\n")
    for part in _unbounded(upload.parts(), scope["headers"]):
        digest.update(part)
    return RunIds(key, digest.hexdigest(), chain)


def _unbounded(parts: Iterable[bytes], headers: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
    """Return a body without the boundary of a form, which libraries choose at random each time they send it."""
    found = next((_BOUNDARY.match(value) for name, value in headers if name == b"content-type"), None)
    if found is None:
        yield from parts
        return
    boundary = found[1] or found[2]
    rest = b""
    for part in parts:
        *whole, rest = (rest + part).split(boundary)
        yield from whole
        end = max(len(rest) - len(boundary) + 1, 0)  # the rest may be the beginning of a boundary
        yield rest[:end]
        rest = rest[end:]
    yield rest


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
