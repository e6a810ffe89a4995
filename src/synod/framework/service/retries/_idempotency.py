"""Identifies a write by its `Idempotency-Key` and a hash of its content, so that a retry can be recognized.

The record of a key that synod has generated counts toward no quota, so a visitor must not be able to pass for synod. Only the
internal port accepts such keys. Both ways to it, the public port and `Transport`, first call `rename_reserved_keys`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator
from typing import Final

from synod.framework.service.asgi import Problem, Scope
from synod.framework.service.kinds import Write
from synod.framework.shards import GENERATED_KEY_PREFIX, KEY_BYTES_MAX, NO_IDS, RunIds, run_if_any

RESERVED_PREFIX: Final = GENERATED_KEY_PREFIX.encode()

_RENAMED_PREFIX: Final = b"synod-visit-"
"""As long as the reserved prefix, so that the same keys are too long. Instances of all later versions must agree on it."""

_BOUNDARY: Final = re.compile(rb'multipart/.*;\s*boundary=(?:"([^"]+)"|([^\s;"]+))', re.IGNORECASE)


def idempotency_key_of(headers: Iterable[tuple[bytes, bytes]]) -> str | None:
    """Return the `Idempotency-Key` of a request, if it has one."""
    for name, value in headers:
        if name == b"idempotency-key" and (key := value.decode("latin-1").strip().strip('"')):
            return str(key)
    return None


def rename_reserved_keys(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the headers with an ordinary `Idempotency-Key` in place of each one that only looks generated."""
    return [
        (name, value.replace(RESERVED_PREFIX, _RENAMED_PREFIX, 1) if _is_imitation(name, value) else value)
        for name, value in headers
    ]


def _is_imitation(name: bytes, value: bytes) -> bool:
    """A handler may pass on the generated key of its own request, also with a suffix."""
    key = idempotency_key_of([(name, value)])
    if key is None or not key.startswith(GENERATED_KEY_PREFIX):
        return False
    run = run_if_any()
    own = "" if run is None else run.idempotency_key or ""
    return not (own.startswith(GENERATED_KEY_PREFIX) and key.startswith(own))


def ids_of(write: Write) -> RunIds:
    """Return what identifies a write: its `Idempotency-Key` and a hash of it, if it has one.

    Raises:
        Problem: the `Idempotency-Key` is too long.
    """
    key, upload, chain = idempotency_key_of(write.headers), write.upload, write.chain
    if key is None:
        return RunIds(None, None, chain) if chain else NO_IDS
    if len(key.encode()) > KEY_BYTES_MAX:
        raise Problem(400, f"the Idempotency-Key is longer than {KEY_BYTES_MAX:,} bytes. The request was not applied.")
    digest = hashlib.sha256(f"{write.method} {write.path}?".encode("utf-8", "surrogatepass"))
    digest.update(write.query + b"\n")
    parts: Iterable[bytes] = upload.parts() if upload.whole is None else (upload.whole,)
    for name, value in write.headers:
        if name == b"content-type":
            if found := _BOUNDARY.match(value):
                parts = _without(found[1] or found[2], parts)
            break
    for part in parts:
        digest.update(part)
    return RunIds(key, digest.hexdigest(), chain)


def hide_automatic_key(scope: Scope) -> None:
    """Remove the key that a forwarding instance has added, so that a request looks the same to the application whether it was forwarded or not."""
    scope["headers"] = [pair for pair in scope["headers"] if pair[0] != b"idempotency-key"]


def _without(boundary: bytes, parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a body without its multipart boundary, which libraries choose at random each time they send a form."""
    rest = b""
    for part in parts:
        *whole, rest = (rest + part).split(boundary)
        yield from whole
        end = max(len(rest) - len(boundary) + 1, 0)  # the rest may be the beginning of a boundary
        yield rest[:end]
        rest = rest[end:]
    yield rest
