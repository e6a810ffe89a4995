"""The idempotency keys that synod generates for its own retries. They are secrets, because they decrypt the stored response."""

import hashlib
from typing import Final

GENERATED_KEY_PREFIX: Final = "synod-retry-"
"""Starts every such key. Only synod's own retries use it, so its record can expire soon."""

AUTOMATIC_KEY_PREFIX: Final = GENERATED_KEY_PREFIX + "auto-"
"""Starts the key that an instance with `atomic=True` gives a write when it forwards it."""


def published(idempotency_key: str | None) -> str | None:
    """Return an idempotency key as the cell may have it."""
    if idempotency_key is None or not idempotency_key.startswith(GENERATED_KEY_PREFIX):
        return idempotency_key
    return hashlib.sha256(idempotency_key.encode()).hexdigest()
