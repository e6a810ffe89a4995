"""`Unavailable`, the only error that originates in the client. The other errors are in `synod.base`."""

from __future__ import annotations

from synod.base import NotApplied


class Unavailable(NotApplied):
    """No replica could be reached in time. No write was sent, so nothing was changed: try again later."""
