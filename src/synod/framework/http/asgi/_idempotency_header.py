"""Reads the `Idempotency-Key` of a request.

The record of a key that synod has generated counts toward no quota, so a visitor must not be able to pass for synod. Only the
internal port accepts such keys. Both ways to it, the public port and `Transport`, first call `rename_reserved_keys`.
"""

from collections.abc import Iterable
from typing import Final

from synod.framework.runs import GENERATED_KEY_PREFIX, run_if_any

RESERVED_PREFIX: Final = GENERATED_KEY_PREFIX.encode()

_RENAMED_PREFIX: Final = b"synod-visit-"
"""As long as the reserved prefix, so that the same keys are too long. Instances of all later versions must agree on it."""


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
