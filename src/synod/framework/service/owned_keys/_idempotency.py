"""Identifies a write by its `Idempotency-Key` and a hash of its content, so that a retry can be recognized."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator
from typing import Final

from synod.framework.service.asgi import Scope, Upload
from synod.framework.shards import NO_IDS, RunIds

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
    """Yield a body without its multipart boundary, which libraries choose at random each time they send a form."""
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
