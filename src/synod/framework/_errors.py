"""An error that `stores` raises and `service` responds to. Neither package imports the other."""

from __future__ import annotations

from synod.base import NotApplied


class IdempotencyKeyReused(NotApplied):
    """The same idempotency key was used for a different request within 24 hours.

    Nothing was written. `synod.Service` responds with status 422; do the same in your own handlers.

    Example:
        ```python
        try:
            with synod.fenced(db, key=sku, token=token, idempotency_key=order, fingerprint=digest):
                reserve(db, sku)
        except synod.IdempotencyKeyReused:
            raise HTTPException(422) from None
        ```
    """
